"""A blocking client keeps one connection, and has dedicated ones only while a caller is busy."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvorum import Client, Timeout
from kvorum.client import values
from kvorum.client.blocking import activity, connection
from kvorum.client.blocking.activity import BUSY_USES, IDLE_S, Activity
from kvorum.client.blocking.fast_path import MAX_SHARED_REQUEST_BYTES
from kvorum.client.blocking.watch_connection import BlockingStreams, WatchConnections
from kvorum.client.core import Core
from kvorum.client.exceptions import PermissionDenied
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from tests.servers import start_in_process
from tests.waiting import DEADLINE_S, wait_for


@pytest.fixture
def member():
    with start_in_process() as member:
        yield member


@pytest.fixture
def agent(member, monkeypatch):
    monkeypatch.setattr(connection, "SWEEP_INTERVAL_S", 0.01)
    with Client(member.address, timeout=DEADLINE_S) as client:
        yield client


@pytest.fixture
def set_busy(monkeypatch):
    state = {"is_busy": False}
    monkeypatch.setattr(Activity, "is_busy", lambda *_: state["is_busy"])
    return lambda is_busy: state.update(is_busy=is_busy)


def connections(member):
    """The established TCP connections to the member, as the kernel counts them."""
    port = f":{int(member.address.rpartition(':')[2]):04X}"
    rows = [line.split() for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()]
    return sum(row[2].endswith(port) and row[3] == "01" for row in rows)


def is_dedicated(watch):
    return isinstance(watch._inner.replies._core, BlockingStreams)


@pytest.mark.parametrize(("per_second", "is_busy"), [(1, False), (BUSY_USES - 10, False), (BUSY_USES + 10, True)])
def test_caller_is_busy_only_at_a_high_rate_and_for_a_while(per_second, is_busy):
    caller = Activity()
    for use in range(5 * per_second):
        caller.count_use(100 + use / per_second)
    assert caller.is_busy(105 + IDLE_S / 2) == is_busy
    assert not caller.is_busy(105 + IDLE_S)


def test_agent_with_calls_a_lease_a_live_and_a_watch_keeps_one_connection(agent, member):
    agent.put("before", "")
    with agent.lease(60) as lease, agent.live("cfg/") as cfg, agent.watch("cfg/mode") as watch:
        revision = agent.put("cfg/mode", "on", lease=lease).revision
        assert watch.next(DEADLINE_S).revision == cfg.changed(revision - 1) == revision
        assert agent.status().endpoint == member.address
        wait_for(lambda: connections(member) == 1)


def test_calls_have_a_dedicated_connection_only_while_they_are_busy(agent, member, set_busy):
    with agent.lease(60):
        set_busy(True)
        agent.put("k", "")
        assert connections(member) == 2
        set_busy(False)
        wait_for(lambda: connections(member) == 1)
        assert agent.get("k") and connections(member) == 1


def test_large_request_does_not_share_the_connection_of_the_renewals(agent, member, monkeypatch):
    with agent.lease(60):
        wait_for(lambda: connections(member) == 1)
        with monkeypatch.context() as patch:
            patch.setattr(Core, "call", None)
            agent.put("k", bytes(MAX_SHARED_REQUEST_BYTES))
        assert len(agent.get("k").value) == MAX_SHARED_REQUEST_BYTES
        wait_for(lambda: connections(member) == 1)


def test_watch_that_moves_both_ways_delivers_each_change_once(agent, set_busy):
    with agent.watch("k") as watch:
        for is_busy in (False, True, False, True):
            set_busy(is_busy)
            with pytest.raises(Timeout):
                watch.next(0.01)
            assert is_dedicated(watch) == is_busy
            set_busy(not is_busy)  # the next move may find these changes in flight
            written = [agent.put("k", "").revision for _ in range(3)]
            assert [watch.next(DEADLINE_S).revision for _ in written] == written


def test_waiting_watch_gives_up_its_dedicated_connection(agent, member, set_busy, monkeypatch):
    monkeypatch.setattr(activity, "IDLE_S", 0.02)
    set_busy(True)
    with agent.watch("k") as watch:
        changes = []
        reader = threading.Thread(target=lambda: changes.append(next(watch)))
        reader.start()
        assert is_dedicated(watch)
        set_busy(False)
        wait_for(lambda: not is_dedicated(watch) and connections(member) == 1)
        revision = agent.put("k", "").revision
        reader.join(DEADLINE_S)
        assert [change.revision for change in changes] == [revision]


@pytest.mark.parametrize("obstacle", ["compaction", "credentials"])
def test_watch_that_could_not_resume_stays_on_its_connection(agent, set_busy, monkeypatch, obstacle):
    async def denied(*_arguments, **_options):
        raise PermissionDenied("permission denied")

    with agent.watch("k") as watch:
        revision = max(agent.put("other", "").revision for _ in range(3))
        if obstacle == "compaction":
            agent.compact(revision)
        else:
            monkeypatch.setattr(Core, "call", denied)
        set_busy(True)
        with pytest.raises(Timeout):
            watch.next(0.01)
        assert not is_dedicated(watch)
        assert agent.put("k", "").revision == watch.next(DEADLINE_S).revision


def test_requested_progress_arrives_although_the_watch_is_due_to_move(agent, set_busy):
    with agent.watch_replies(WatchCreateRequest(key=b"k"), progress=True) as replies:
        revision = agent.put("other", "").revision
        agent.get("other")
        replies.request_progress()
        set_busy(True)
        assert replies.next(DEADLINE_S).header.revision == revision


def test_list_on_the_shared_connection_is_converted_in_the_callers_thread(agent, monkeypatch):
    threads, convert = [], values.page_from_proto
    monkeypatch.setattr(values, "page_from_proto", lambda page: threads.append(threading.get_ident()) or convert(page))
    with agent.lease(60):
        agent.range(prefix="")
    assert threads == [threading.get_ident()]


@pytest.mark.parametrize(("name", "owner"), [("_inner", Core), ("_watch_connections", WatchConnections)])
def test_threads_that_first_use_a_client_together_share_its_connections(name, owner, monkeypatch):
    both_creating = threading.Barrier(2, timeout=DEADLINE_S)
    create = owner.__init__

    def create_together(self, *args):
        both_creating.wait()
        create(self, *args)

    with Client("127.0.0.1:1") as client, ThreadPoolExecutor(2) as pool:
        monkeypatch.setattr(owner, "__init__", create_together)
        first, second = pool.map(getattr, [client, client], [name, name])
        assert first is second is getattr(client, name)
