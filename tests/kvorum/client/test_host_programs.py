"""The blocking client in programs that use an interval timer, gevent or a seeded random generator."""

import random
import subprocess
import sys

import pytest

from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

GEVENT = "from gevent import monkey; monkey.patch_all()\n"
TIMER = """
import atexit, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
atexit.register(signal.setitimer, signal.ITIMER_REAL, 0)
"""

TIMEOUTS = """
import socket, sys
from kvorum import Client, EtcdError

def show(call):
    try:
        call()
    except EtcdError as error:
        print(type(error).__name__)

with Client(sys.argv[1], timeout=30) as db, db.watch("quiet") as watch:
    show(lambda: watch.next(0.2))
with socket.create_server(("127.0.0.1", 0)) as mute, Client("%s:%d" % mute.getsockname(), timeout=0.2) as db:
    show(lambda: db.get("k"))
"""

LOCKS = """
import asyncio, sys, gevent
from kvorum import Client, Closed

def count():
    with Client(sys.argv[1], timeout=30) as db:
        for _ in range(3):
            with db.lock("counter"):
                db.put("n", str(int(db.get("n").text) + 1))

def take(db):
    try:
        db.queue("empty").take()
    except Closed:
        print("closed")

for _ in range(2):
    with Client(sys.argv[1], timeout=30) as db, db.live("n") as live:
        db.put("n", "0")
        taking = gevent.spawn(take, db)
        gevent.joinall([gevent.spawn(count) for _ in range(5)], raise_error=True)
        live.changed(after=db.put("n2", "").revision - 1)  # closing the others has left this client's tasks alone
        print(live["n"].text)
    taking.get()
print(asyncio.run(asyncio.sleep(0, "no loop is left")))
Client(sys.argv[1], timeout=30).lock("open at exit").acquire()
"""


def output(program, server):
    command = [sys.executable, "-c", program, server.address]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.splitlines()


@pytest.mark.parametrize("setup", [TIMER, GEVENT], ids=["timer", "gevent"])
def test_client_timeouts_fire_under_interval_timer_and_gevent(kvorum_server, setup):
    if setup == GEVENT:
        pytest.importorskip("gevent")
    assert output(setup + TIMEOUTS, kvorum_server) == ["Timeout", "Unavailable"]


def test_concurrent_clients_lock_and_close_cleanly_under_gevent():
    pytest.importorskip("gevent")
    with start_kvorum() as server:
        assert output(GEVENT + LOCKS, server) == ["15", "closed", "15", "closed", "no loop is left"]


def test_lease_ids_do_not_depend_on_the_global_random_seed(db):
    state = random.getstate()
    first = db.grant_lease(60)
    random.setstate(state)
    assert db.grant_lease(60) != first
