"""The client against clusters that lose members, stand still and are cut, one case after the other: see `faults` for
all at once."""

import asyncio
import signal
import subprocess
import sys
import threading

import pytest

from kvorum import AsyncClient, Client, Closed, EtcdError, Unavailable
from kvorum.pb.rpc_pb2 import PutResponse, ResponseHeader
from loadtest.harness.launcher import Kind, running
from tests.kvorum.client.recipes.test_locks import until
from tests.kvorum.wire.serving import Serving
from tests.servers import SUBJECT, start_kvorum_cluster, start_reference_cluster


@pytest.fixture(scope="module", params=list(Kind), ids=lambda kind: kind.value)
def cluster(request):
    start = start_kvorum_cluster if request.param is Kind.KVORUM else start_reference_cluster
    with start() as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture
def whole(cluster):
    """The cluster with all its members."""
    yield cluster
    for member in cluster.members:
        if member.running:
            member.resume()
    cluster.start()
    cluster.wait_for_leader()


OURS = pytest.mark.parametrize("cluster", [Kind.KVORUM], ids=["kvorum"], indirect=True)
"""For what is the same at every server, and takes its time."""


def end(member):
    """Kill it. The reference is stopped instead: after a crash 3.5.1 may come back with other revisions."""
    if member.kind is Kind.KVORUM:
        member.kill()
    else:
        member.stop()


def in_use(db):
    return db.status().endpoint


def put_surely(db, key, value):
    """A write into a connection that breaks may have been done: who wants it once looks before repeating it."""
    while True:
        try:
            return db.put(key, value)
        except EtcdError as error:
            assert error.maybe_applied
            found = db.get(key)
            if found is not None and found.text == value:
                return found


def test_reads_and_writes_go_on_when_the_member_in_use_dies(whole):
    with Client(whole.addresses, timeout=30) as db:
        for number in range(2):
            db.put("a", str(number))
            member = next(one for one in whole.members if one.address == in_use(db))
            end(member)
            assert db.get("a").text == str(number)
            put_surely(db, "a", "after")
            assert db.get("a").text == "after"
            member.start()
            whole.wait_for_leader()


@OURS
def test_a_member_that_stands_still_is_left(whole):
    with Client(whole.addresses, timeout=30) as db:
        db.put("a", "x")
        member = next(one for one in whole.members if one.address == in_use(db))
        member.suspend()
        with pytest.raises(EtcdError) as raised:
            db.put("a", "y")
        assert raised.value.maybe_applied
        assert not isinstance(raised.value, TimeoutError)  # long before the deadline
        assert db.get("a") is not None
        assert in_use(db) != member.address


@OURS
def test_a_write_that_may_have_been_done_says_so(whole):
    with Client(whole.addresses[0], timeout=2) as db:
        db.put("a", "x")
        whole.members[0].suspend()
        with pytest.raises(EtcdError) as raised:
            db.put("a", "y")
        assert raised.value.maybe_applied
        whole.members[0].resume()
        whole.members[0].kill()
        with pytest.raises(Unavailable):
            db.get("a")  # from now on it is known that there is no connection
        with pytest.raises(Unavailable) as raised:
            db.put("a", "z")
        assert not raised.value.maybe_applied
        assert whole.members[0].address in str(raised.value)


@OURS
def test_a_member_without_a_leader_is_heard(whole):
    """Those that are down must not hide what it says."""
    alone, *others = whole.members
    for member in others:
        member.kill()
    with Client(whole.addresses, timeout=3) as db:
        until(lambda: not db.status(alone.address).leader, 30)
        assert len(db.members(serializable=True)) == 3
        with pytest.raises(EtcdError, match="etcdserver: no leader"):
            db.put("a", "x")


@OURS
def test_a_call_for_one_member_waits_while_that_stands_still(whole):
    member = whole.members[0]
    with Client(whole.addresses, timeout=30) as db:
        db.status(member.address)
        member.suspend()
        resuming = threading.Timer(4, member.resume)  # longer than it takes to leave a silent member
        resuming.start()
        db.defragment(member.address)
        resuming.join()


@OURS
def test_a_lease_outlives_the_member_that_renews_it(whole):
    with Client(whole.addresses, timeout=30) as db, db.lease(5) as lease:
        db.put("a", "x", lease=lease)
        next(one for one in whole.members if one.address == in_use(db)).kill()
        assert not lease.lost.wait(6)
        assert db.get("a") is not None


def test_a_member_that_is_cut_off_is_left():
    """Its connections to clients stand, and it answers: only that it has no leader any more."""
    with start_kvorum_cluster(relayed=True) as cluster, Client(cluster.addresses, timeout=30) as db:
        cluster.wait_for_leader()
        with db.watch("a") as changes:
            cut = next(one for one in cluster.members if one.address == in_use(db))
            cluster.links.isolate(cut.name)
            put_surely(db, "a", "cut")
            assert next(changes).events[-1].text == "cut"
            assert db.get("a").text == "cut"


@pytest.mark.parametrize("kind", list(Kind), ids=lambda kind: kind.value)
def test_a_server_that_restarts_is_waited_for(kind):
    with (
        running(SUBJECT if kind is Kind.KVORUM else kind) as server,
        Client(server.address, timeout=30) as db,
        db.watch("a") as changes,
        db.live("a") as live,
    ):
        db.put("a", "0")
        assert next(changes).events[0].text == "0"
        end(server)
        starting = threading.Thread(target=server.start)
        starting.start()
        put_surely(db, "a", "1")
        starting.join()
        assert next(changes).events[0].text == "1"
        until(lambda: "a" in live and live["a"].text == "1")  # its own watch may not have seen the first put


def test_a_lease_that_cannot_be_renewed_is_lost_before_the_server_ends_it():
    with running(SUBJECT) as server, Client(server.address) as db:
        lease = db.lease(2).open()
        server.suspend()
        assert lease.lost.wait(8)
        assert not lease.alive
        server.resume()


def test_closing_ends_what_is_under_way():
    """Of all kinds: a short cut, calls in the event loop, a wait for a lock, a watch."""
    with running(SUBJECT) as server:
        db = Client(server.address, timeout=None)
        held = db.lock("n", ttl=60).acquire()
        ended = []

        def work(call):
            try:
                call()
            except EtcdError as error:
                ended.append(error)

        def watch():
            for _ in db.watch("never"):
                pass
            raise Closed("as it should")

        waiter = db.lock("n", ttl=60)
        calls = [waiter.acquire, watch]
        workers = [threading.Thread(target=work, args=(call,)) for call in calls]
        for worker in workers:
            worker.start()
        until(lambda: db.count(prefix="n/") == 2)
        server.suspend()
        calls = [lambda: db.put("a", "x")] * 3 + [lambda: db.get("a")] * 3
        workers += [threading.Thread(target=work, args=(call,)) for call in calls]
        for worker in workers[2:]:
            worker.start()
        until(lambda: db._pool._lock.locked())
        db.close()
        for worker in workers:
            worker.join(20)
            assert not worker.is_alive()
        assert len(ended) == len(workers)
        assert not held.locked
        server.resume()


SCRIPT = """
import os, sys, threading, time
from kvorum import Client
db = Client(sys.argv[1], timeout=30)
db.put("a", "parent")
"""


@pytest.fixture(scope="module")
def address():
    with running(SUBJECT) as server:
        yield server.address


def script(code, address, **options):
    return subprocess.Popen(
        [sys.executable, "-c", SCRIPT + code, address],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        **options,
    )


def test_a_forked_child_connects_anew(address):
    code = """
pid = os.fork()
if not pid:
    db.put("b", "child")
    print(db.get("a").text, db.get("b").text, flush=True)
    os._exit(0)
os.waitpid(pid, 0)
print(db.get("b").text)
"""
    out, errors = script(code, address).communicate(timeout=60)
    assert (out, errors) == ("parent child\nchild\n", "")


def test_a_watch_goes_on_in_a_forked_child(address):
    code = """
watch = db.watch("forked").__enter__()
for text in "12":
    db.put("forked", text)
print(next(watch).events[0].text, flush=True)
pid = os.fork()
if not pid:
    print(next(watch).events[0].text, flush=True)
    db.put("forked", "3")
    print(watch.next(30).events[0].text, flush=True)
    os._exit(0)
os.waitpid(pid, 0)
print(*(next(watch).events[0].text for _ in range(2)))
"""
    out, errors = script(code, address).communicate(timeout=60)
    assert (out, errors) == ("1\n2\n3\n2 3\n", "")


def test_an_interpreter_that_exits_leaves_no_word(address):
    code = """
lease = db.lease(30).open()
watch = db.watch("a").__enter__()
threading.Thread(target=lambda: list(watch), daemon=True).start()
"""
    process = script(code, address)
    out, errors = process.communicate(timeout=60)
    assert (process.returncode, out, errors) == (0, "", "")


def test_ctrl_c_ends_a_wait(address):
    code = """
try:
    with db.watch("never") as changes:
        print("ready", flush=True)
        for change in changes:
            pass
except KeyboardInterrupt:
    print(db.get("a").text)
"""
    process = script(code, address)
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGINT)
    out, errors = process.communicate(timeout=60)
    assert (process.returncode, out, errors) == (0, "parent\n", "")


def test_an_asyncio_client_belongs_to_one_loop(address):
    db = AsyncClient(address)
    with asyncio.Runner() as first:
        first.run(db.get("a"))
        with asyncio.Runner() as other, pytest.raises(RuntimeError, match="another event loop"):
            other.run(db.get("a"))
        first.run(db.close())


def test_a_task_that_ends_the_loop_takes_no_answers_from_others():
    """Answers that come together go to their tasks at once: one that ends the program must leave the others theirs."""
    waiting = []

    def answer_both(connection, stream_id, head, message):
        waiting.append(stream_id)
        if len(waiting) == 2:
            for one in waiting:
                connection.reply(one, PutResponse(header=ResponseHeader(revision=7)).SerializeToString())

    async def put(db, done):
        done.append((await db.put("a", "x")).revision)
        if len(done) == 1:
            raise SystemExit

    loop = asyncio.new_event_loop()
    with Serving(unary={"/etcdserverpb.KV/Put": answer_both}) as serving:
        done = []

        async def main():
            async with AsyncClient(f"127.0.0.1:{serving.port}", timeout=15) as db:
                await asyncio.gather(put(db, done), put(db, done), return_exceptions=True)

        both = loop.create_task(main())
        with pytest.raises(SystemExit):
            loop.run_until_complete(both)
        loop.run_until_complete(asyncio.wait([both], timeout=20))
    loop.close()
    assert done == [7, 7]
