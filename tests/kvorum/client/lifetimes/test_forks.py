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

pytestmark = pytest.mark.live

GEVENT = "from gevent import monkey; monkey.patch_all()\n"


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


@pytest.mark.parametrize(
    "host", ["threads", pytest.param("gevent", marks=pytest.mark.full), pytest.param("asyncio", marks=pytest.mark.full)]
)
def test_each_recipe_works_or_raises_in_a_forked_child_and_the_parent_keeps_it(address, host):
    program = "from tests.kvorum.client.lifetimes.forking import main; main()"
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


@pytest.mark.parametrize("host", ["threads", "gevent"])
def test_child_reads_current_live_values_at_once_and_competes_for_its_parents_lock(address, host):
    assert output(PRELOADED, address, host) == ["new", "False", "True"]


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
