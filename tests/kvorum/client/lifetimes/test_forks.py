"""Objects that are in use while the process forks, under threads, gevent and asyncio."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kvorum.client.lifetimes.scenarios import ASYNC, BLOCKING
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

GEVENT = "from gevent import monkey; monkey.patch_all()\n"

FORK_IN_C = """
import ctypes, os, sys, threading
sys.setswitchinterval(1000)  # a thread keeps the GIL until it blocks

def pause(paused, gate):
    paused.release()
    os.read(gate, 1)
    os.close(gate)

def fork_in_c():
    gates = []
    for thread in threading.enumerate():
        if thread.name == "kvorum-client":
            paused, (read_end, write_end) = threading.Lock(), os.pipe()
            paused.acquire(), gates.append(write_end)
            thread._target.__self__._loop.call_soon_threadsafe(pause, paused, read_end)
            paused.acquire()
    for thread in threading.enumerate()[1:]:
        if thread.name != "kvorum-client":
            thread.join()
    pid = ctypes.PyDLL(None).fork()
    for gate in gates if pid else ():
        os.write(gate, b".")
        os.close(gate)
    return pid

os.fork = fork_in_c
"""
"""Like uWSGI, it runs no hook of Python. It first pauses the client's threads, because CPython hangs in the child if
one is waiting for the GIL. They wait on a pipe: on Python 3.14, a thread that waits for a lock leaves a pointer to its
stack in the interpreter, and the child can crash once a thread of its own has reused that stack."""

NO_HOOK = """
import sys
from kvorum.base.runtime import platforms
assert "kvorum.client.forks" not in sys.modules
platforms.after_fork = lambda callback: None
"""
"""The same for the client, in programs whose threads cannot be paused."""

with_and_without_hook = pytest.mark.parametrize("fork", ["", NO_HOOK], ids=["hook", "no hook"])


def output(program, address, host):
    if host == "gevent":
        pytest.importorskip("gevent")
        program = GEVENT + program
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, address, host]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False, cwd=Path(__file__).parents[4]
    )
    assert not result.stderr, result.stdout + result.stderr
    assert result.returncode == 0
    return result.stdout.split()


@pytest.mark.rotating
@with_and_without_hook
@pytest.mark.parametrize(
    "host", ["threads", pytest.param("gevent", marks=pytest.mark.full), pytest.param("asyncio", marks=pytest.mark.full)]
)
def test_each_recipe_works_or_raises_in_a_forked_child_and_the_parent_keeps_it(address, host, fork):
    program = fork + "from tests.kvorum.client.lifetimes.forking import main; main()"
    assert output(program, address, host) == [kind.__name__ for kind in (ASYNC if host == "asyncio" else BLOCKING)]


READERS = """
import _thread, os, sys, time
from kvorum import etcd3

old = etcd3.client(*sys.argv[1].split(":"), timeout=60)
db, key = old.db, "readers%d" % os.getpid()
db.put(key, "")
live = db.live(key).open()
seen = [[], [], []]
old.add_watch_callback(key, lambda response: seen[0].extend(event.value for event in response.events))

def read(watch, values):
    for change in watch:
        values.append(change.events[0].item.value)

for client, values in zip((db, db.namespace("")), seen[1:]):
    _thread.start_new_thread(read, (client.watch(key).__enter__(), values))
time.sleep(0.05)
written = [b"%d" % number for number in range(50)]
child = os.fork()
if child:
    for value in written:
        db.put(key, value)
elif sys.argv[2] == "threads":
    del seen[1:]
for _ in range(6000):
    if all(len(values) >= len(written) for values in seen) and live[key].value == written[-1]:
        break
    time.sleep(0.01)
if child:
    os.waitpid(child, 0)
print(all(values == written for values in seen), live[key].text)
"""


@pytest.mark.parametrize("host", ["threads", "gevent"])
def test_parent_and_child_each_get_all_events_of_watches_that_wait_during_a_fork(address, host):
    assert output(READERS, address, host) == ["True", "49"] * 2


PRELOADED = """
import os, sys
from kvorum import Client, LockTimeout

db = Client(sys.argv[1], timeout=60)
db.put("preloaded", "old")
with db.live("preloaded") as live, db.lock("preloading", ttl=600) as lock:
    if not os.fork():
        db.put("preloaded", "new")
        print(live["preloaded"].text, lock.locked)
        try:
            lock.acquire(wait=0)
        except LockTimeout:
            sys.exit()
    os.wait()
    print(db.get(lock.key) is not None)
"""


@pytest.mark.rotating
@with_and_without_hook
@pytest.mark.parametrize("host", ["threads", "gevent"])
def test_child_reads_current_live_values_at_once_and_competes_for_its_parents_lock(address, host, fork):
    assert output(fork + PRELOADED, address, host) == ["new", "False", "True"]


@pytest.mark.rotating
@pytest.mark.parametrize("host", ["threads", "gevent"])
def test_waiting_watches_continue_after_a_fork_without_hooks(address, host):
    """Threads start at the child's first use of the client. Greenlets need none."""
    program = NO_HOOK + READERS.replace("del seen[1:]", "del seen[1:]; db.get(key)")
    assert output(program, address, host) == ["True", "49"] * 2


FIRST_USES = """
import gc, os, sys, threading
from kvorum import Client, etcd3

def prepare():
    global db, cache, live, lease, lock, registration, watch, old_lock
    db = Client(sys.argv[1].replace("127.0.0.1", "localhost"), timeout=60)
    db.put(key, "old")
    cache, live, watch = db.leasing(key + "-owners/"), db.live(key).open(), db.watch(key + "/w").__enter__()
    lease, lock = db.lease(600).open(), db.lock(key + "/lock", ttl=600).acquire()
    registration = db.service(key + "/service").register("one", "a:80", ttl=600).open()
    old_lock = etcd3.client(*sys.argv[1].split(":"), timeout=60).lock(key)
    assert old_lock.acquire() and cache.get(key + "/cached") is None

def gets_in_threads():
    results = []
    threads = [threading.Thread(target=lambda: results.append(db.get(key).text)) for _ in range(8)]
    [thread.start() for thread in threads], [thread.join() for thread in threads]
    return results == ["new"] * 8

def drop():
    global db, cache, live, lease, lock, registration, watch, old_lock
    del db, cache, live, lease, lock, registration, watch, old_lock
    gc.collect()

import kvorum.client.blocking.activity
kvorum.client.blocking.activity.BUSY_USES = 0  # calls and watches have sockets of their own
key = "first%d" % os.getpid()
prepare()
sockets = db._pool._connection._socket, watch._inner.replies._call._connection._socket
for use in sys.argv[2].split(";"):
    db.put(key, "old")
    read_end, write_end = os.pipe()
    if not os.fork():
        os.read(read_end, 1)
        assert eval(use) in (True, None), use
        sys.exit()
    db.put(key, "new"), db.put(key + "/w", use), cache.put(key + "/cached", use)
    assert cache.get(key + "/cached").text == use
    os.write(write_end, b".")
    assert os.wait()[1] == 0
    assert watch.next(60).events[0].text == use and db.get(key).text == "new"
    assert lease.alive and db.get(lock.key) and registration.registered and old_lock.is_acquired()
    assert sockets == (db._pool._connection._socket, watch._inner.replies._call._connection._socket), use
print("done")
"""

USES = (
    "None",
    "drop()",
    "gets_in_threads()",
    "live[key].text == 'new'",
    "cache.get(key + '/cached').text == use",
    "watch.next(60).events[0].text == use",
    "lease.lost.is_set()",
    "lock.lost.is_set()",
    "not (lease.alive or lock.locked or registration.registered)",
    "not old_lock.release()",
    "Client(sys.argv[1]).lease(600).open().alive",
    *(f"{name}.close()" for name in ("db", "cache", "live", "lease", "registration", "watch")),
    "lock.release()",
)


@pytest.mark.rotating
def test_any_first_use_after_a_fork_in_c_is_correct_and_spares_the_parents_connections(address):
    assert output(FORK_IN_C + FIRST_USES, address, ";".join(USES)) == ["done"]


IDLE_LOOP = """
import asyncio, os, sys
from kvorum import AsyncClient, Refused

key, loop = "idle%d" % os.getpid(), asyncio.new_event_loop()
db = AsyncClient(sys.argv[1], timeout=60)
run = loop.run_until_complete
run(db.put(key, "old"))
live, lease, watch = run(db.live(key).open()), run(db.lease(600).open()), run(db.watch(key).__aenter__())
run(loop.shutdown_default_executor())  # after a fork in C, Python would wait for its threads at the exit

async def read_live():
    try:
        live[key]
    except Refused:
        return (await live.open())[key].text == use

async def get():
    return (await db.get(key)).text == use

async def next_change():
    return (await anext(watch)).events[0].text == use

for use in ("None", "not lease.alive", *(
    f"asyncio.run({call}())" for call in ("read_live", "get", "next_change", "db.close", "live.close", "watch.close")
)):
    read_end, write_end = os.pipe()
    if not os.fork():
        os.read(read_end, 1)
        assert eval(use) in (True, None), use
        sys.exit()
    run(db.put(key, use))
    os.write(write_end, b".")
    assert os.wait()[1] == 0
    assert run(next_change()) and run(get()) and lease.alive
run(db.close())
print("done")
"""


@pytest.mark.rotating
@pytest.mark.parametrize("fork", ["", FORK_IN_C], ids=["os.fork", "fork in C"])
def test_async_client_works_in_the_new_loop_of_a_child_and_spares_the_parents_loop(address, fork):
    assert output(fork + IDLE_LOOP, address, "threads") == ["done"]


PATCHED_IN_CHILD = """
import os, sys, warnings
from kvorum import etcd3

db = etcd3.client(*sys.argv[1].split(":"), timeout=60).db
live = db.live("late").open()
if os.fork():
    sys.exit(os.wait()[1])
warnings.simplefilter("ignore")  # gevent warns about the late patch
import gevent.monkey; gevent.monkey.patch_all()
with db.watch("late") as watch, db.lock("patched"):
    gevent.spawn_later(0.05, db.put, "late", "v")
    print(watch.next(60).events[0].text, live["late"].text)
db.close()
"""


@pytest.mark.full
def test_tls_works_under_gevent_whether_it_patches_before_or_after_the_fork(tmp_path):
    authority = Authority(tmp_path, "ca")
    files = authority.certificate("client")
    options = f"timeout=60, ca_cert='{authority.file}', cert_cert='{files.certificate}', cert_key='{files.key}'"
    with secure_server(SUBJECT, tmp_path, authority.certificate("member"), authority.file) as server:
        server.start()
        assert output(READERS.replace("timeout=60", options), server.address, "gevent") == ["True", "49"] * 2
        assert output(PATCHED_IN_CHILD.replace("timeout=60", options), server.address, "threads") == ["v", "v"]
