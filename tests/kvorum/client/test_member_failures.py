"""The client when members crash, hang or are partitioned, one case at a time. See `faults` for all combined."""

import asyncio
import signal
import subprocess
import sys
import threading

import pytest

from kvorum import AsyncClient, Client, Closed, EtcdError, Unavailable
from kvorum.pb.rpc_pb2 import PutResponse, ResponseHeader
from loadtest.harness.launcher import Kind, running
from tests.kvorum.base.wire.serving import Serving
from tests.servers import FAST_ELECTIONS, SUBJECT, start_etcd_cluster, start_kvorum_cluster
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module", params=list(Kind), ids=lambda kind: kind.value)
def cluster(request):
    start = start_kvorum_cluster if request.param is Kind.KVORUM else start_etcd_cluster
    with start(flags=FAST_ELECTIONS) as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture
def full_cluster(cluster):
    """The cluster; all its members are running again after the test."""
    yield cluster
    for member in cluster.members:
        if member.running:
            member.resume()
    cluster.start()
    cluster.wait_for_leader()


KVORUM_ONLY = pytest.mark.parametrize("cluster", [Kind.KVORUM], ids=["kvorum"], indirect=True)
"""For slow tests whose result does not depend on the server."""


def crash(member):
    """Kills the member. etcd is stopped instead: after a crash 3.5.1 may restart with different revisions."""
    if member.kind is Kind.KVORUM:
        member.kill()
    else:
        member.stop()


def current_endpoint(db):
    return db.status().endpoint


def put_exactly_once(db, key, value):
    """Puts exactly once: a write on a broken connection may have been applied, so it reads before it retries."""
    while True:
        try:
            return db.put(key, value)
        except EtcdError as error:
            assert error.maybe_applied
            found = db.get(key)
            if found is not None and found.text == value:
                return found


def test_reads_and_writes_fail_over_when_the_current_member_dies(full_cluster):
    with Client(full_cluster.addresses, timeout=DEADLINE_S) as db:
        for number in range(2):
            put_exactly_once(db, "a", str(number))
            member = next(one for one in full_cluster.members if one.address == current_endpoint(db))
            crash(member)
            assert db.get("a").text == str(number)
            put_exactly_once(db, "a", "after")
            assert db.get("a").text == "after"
            member.start()
            full_cluster.wait_for_leader()


@KVORUM_ONLY
def test_client_switches_away_from_a_hung_member_before_the_deadline(full_cluster):
    with Client(full_cluster.addresses, timeout=DEADLINE_S) as db:
        put_exactly_once(db, "a", "x")
        member = next(one for one in full_cluster.members if one.address == current_endpoint(db))
        member.suspend()
        with pytest.raises(EtcdError) as raised:
            db.put("a", "y")
        assert raised.value.maybe_applied
        assert not isinstance(raised.value, TimeoutError)  # long before the deadline
        assert db.get("a") is not None
        assert current_endpoint(db) != member.address


@KVORUM_ONLY
def test_failed_write_is_maybe_applied_only_if_it_was_sent(full_cluster):
    with Client(full_cluster.addresses[0], timeout=DEADLINE_S) as db:
        put_exactly_once(db, "a", "x")
        full_cluster.members[0].suspend()
        with pytest.raises(EtcdError) as raised:
            db.put("a", "y", timeout=2)
        assert raised.value.maybe_applied
        full_cluster.members[0].resume()
        full_cluster.members[0].kill()
        with pytest.raises(Unavailable):
            db.get("a", timeout=1)  # from now on it is known that there is no connection
        with pytest.raises(Unavailable) as raised:
            db.put("a", "z", timeout=1)
        assert not raised.value.maybe_applied
        assert full_cluster.members[0].address in str(raised.value)


@KVORUM_ONLY
def test_no_leader_error_is_reported_rather_than_errors_of_stopped_members(full_cluster):
    """Errors from the stopped members must not hide it."""
    survivor, *others = full_cluster.members
    for member in others:
        member.kill()
    with Client(full_cluster.addresses, timeout=DEADLINE_S) as db:
        wait_for(lambda: not db.status(survivor.address).leader)
        assert len(db.members(serializable=True)) == 3

        def put_is_rejected():
            with pytest.raises(EtcdError) as raised:
                db.put("a", "x", timeout=3)
            if raised.value.maybe_applied:  # the survivor was paused while it had the request
                return False
            assert "etcdserver: no leader" in str(raised.value)
            return True

        wait_for(put_is_rejected)


@KVORUM_ONLY
def test_call_to_explicit_endpoint_waits_while_that_member_is_paused(full_cluster):
    member = full_cluster.members[0]
    with Client(full_cluster.addresses, timeout=DEADLINE_S) as db:
        db.status(member.address)
        member.suspend()
        resuming = threading.Timer(4, member.resume)  # longer than it takes to detect a hung member
        resuming.start()
        db.defragment(member.address)
        resuming.join()


@KVORUM_ONLY
@pytest.mark.timed
def test_lease_survives_crash_of_the_member_that_renews_it(full_cluster):
    with Client(full_cluster.addresses, timeout=DEADLINE_S) as db, db.lease(5) as lease:
        db.put("a", "x", lease=lease)
        next(one for one in full_cluster.members if one.address == current_endpoint(db)).kill()
        assert not lease.lost.wait(6)
        assert db.get("a") is not None


def test_client_and_watch_switch_away_from_a_partitioned_member():
    """It keeps its client connections and responds, but has no leader."""
    with (
        start_kvorum_cluster(flags=FAST_ELECTIONS, relayed=True) as cluster,
        Client(cluster.addresses, timeout=DEADLINE_S) as db,
    ):
        cluster.wait_for_leader()
        with db.watch("a") as changes:
            isolated = next(one for one in cluster.members if one.address == current_endpoint(db))
            cluster.links.isolate(isolated.name)
            put_exactly_once(db, "a", "cut")
            assert next(changes).events[-1].text == "cut"
            assert db.get("a").text == "cut"


@pytest.mark.parametrize("kind", list(Kind), ids=lambda kind: kind.value)
def test_calls_and_watches_resume_after_a_server_restart(kind):
    with (
        running(SUBJECT if kind is Kind.KVORUM else kind) as server,
        Client(server.address, timeout=DEADLINE_S) as db,
        db.watch("a") as changes,
        db.live("a") as live,
    ):
        db.put("a", "0")
        assert next(changes).events[0].text == "0"
        crash(server)
        starting = threading.Thread(target=server.start)
        starting.start()
        put_exactly_once(db, "a", "1")
        starting.join()
        assert next(changes).events[0].text == "1"
        wait_for(lambda: "a" in live and live["a"].text == "1")  # its own watch may not have seen the first put


def test_lease_is_reported_lost_when_a_hung_server_blocks_renewal():
    with running(SUBJECT) as server, Client(server.address) as db:
        lease = db.lease(2).open()
        server.suspend()
        assert lease.lost.wait(8)
        assert not lease.alive
        server.resume()


@pytest.mark.usefixtures("always_busy")
def test_close_fails_all_in_flight_calls_lock_waits_and_watches():
    """Covers a fast-path call, calls in the event loop, a lock wait and a watch."""
    with running(SUBJECT) as server:
        db = Client(server.address, timeout=None)
        held = db.lock("n", ttl=60).acquire()
        failures = []

        def work(call):
            try:
                call()
            except EtcdError as error:
                failures.append(error)

        def watch():
            for _ in db.watch("never"):
                pass
            raise Closed("as it should")

        waiter = db.lock("n", ttl=60)
        calls = [waiter.acquire, watch]
        workers = [threading.Thread(target=work, args=(call,)) for call in calls]
        for worker in workers:
            worker.start()
        wait_for(lambda: db.count(prefix="n/") == 2)
        server.suspend()
        calls = [lambda: db.put("a", "x")] * 3 + [lambda: db.get("a")] * 3
        workers += [threading.Thread(target=work, args=(call,)) for call in calls]
        for worker in workers[2:]:
            worker.start()
        wait_for(lambda: db._pool.is_busy)
        db.close()
        for worker in workers:
            worker.join(DEADLINE_S / 3)  # long before the calls would time out by themselves
            assert not worker.is_alive()
        assert len(failures) == len(workers)
        assert not held.locked
        server.resume()


SCRIPT = """
import os, sys, threading, time, warnings
from kvorum import Client
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python 3.12 and later, at a fork
db = Client(sys.argv[1], timeout=30)
db.put("a", "parent")
"""


@pytest.fixture(scope="module")
def address():
    with running(SUBJECT) as server:
        yield server.address


def run_script(code, address, **options):
    return subprocess.Popen(
        [sys.executable, "-c", SCRIPT + code, address],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        **options,
    )


def test_client_reconnects_in_a_forked_child(address):
    code = """
pid = os.fork()
if not pid:
    db.put("b", "child")
    print(db.get("a").text, db.get("b").text, flush=True)
    os._exit(0)
os.waitpid(pid, 0)
print(db.get("b").text)
"""
    out, errors = run_script(code, address).communicate(timeout=DEADLINE_S)
    assert (out, errors) == ("parent child\nchild\n", "")


def test_watch_continues_in_both_parent_and_forked_child(address):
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
    out, errors = run_script(code, address).communicate(timeout=DEADLINE_S)
    assert (out, errors) == ("1\n2\n3\n2 3\n", "")


def test_interpreter_exits_silently_with_open_lease_and_watch(address):
    code = """
lease = db.lease(30).open()
watch = db.watch("a").__enter__()
threading.Thread(target=lambda: list(watch), daemon=True).start()
"""
    process = run_script(code, address)
    out, errors = process.communicate(timeout=DEADLINE_S)
    assert (process.returncode, out, errors) == (0, "", "")


def test_ctrl_c_interrupts_a_watch_and_leaves_the_client_usable(address):
    """The signal comes during the wait. Just before it, Python would warn of the coroutine that was about to start."""
    code = """
import sys, threading, time

def report_the_wait():
    while sys._current_frames()[threading.main_thread().ident].f_code.co_qualname != "_Job.wait":
        time.sleep(0.01)
    print("ready", flush=True)

try:
    with db.watch("never") as changes:
        threading.Thread(target=report_the_wait, daemon=True).start()
        for change in changes:
            pass
except KeyboardInterrupt:
    print(db.get("a").text)
"""
    process = run_script(code, address)
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGINT)
    out, errors = process.communicate(timeout=DEADLINE_S)
    assert (process.returncode, out, errors) == (0, "parent\n", "")


def test_async_client_rejects_use_from_another_event_loop(address):
    db = AsyncClient(address)
    with asyncio.Runner() as first:
        first.run(db.get("a"))
        with asyncio.Runner() as other, pytest.raises(RuntimeError, match="another event loop"):
            other.run(db.get("a"))
        first.run(db.close())


def test_system_exit_in_one_task_does_not_drop_responses_of_other_tasks():
    """Responses that arrive together wake their tasks directly, so one task's exit must not drop the others'
    responses."""
    waiting = []

    def respond_to_both(call, head, message):
        waiting.append(call)
        if len(waiting) == 2:
            for one in waiting:
                one.reply(PutResponse(header=ResponseHeader(revision=7)).SerializeToString())

    async def put(db, done):
        done.append((await db.put("a", "x")).revision)
        if len(done) == 1:
            raise SystemExit

    loop = asyncio.new_event_loop()
    with Serving(unary={"/etcdserverpb.KV/Put": respond_to_both}) as serving:
        done = []

        async def main():
            async with AsyncClient(f"127.0.0.1:{serving.port}", timeout=DEADLINE_S) as db:
                await asyncio.gather(put(db, done), put(db, done), return_exceptions=True)

        main_task = loop.create_task(main())
        with pytest.raises(SystemExit):
            loop.run_until_complete(main_task)
        loop.run_until_complete(asyncio.wait([main_task], timeout=DEADLINE_S))
    loop.close()
    assert done == [7, 7]
