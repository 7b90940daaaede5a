"""The installer's calls to real members."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.base.net.urls import parse_urls
from kvorum.client import api
from kvorum.install import cluster, member_file, steps
from kvorum.install.interfaces import Peers
from kvorum.node.datadir import NEW_CLUSTER_DEFAULTS
from kvorum.pb.rpc_pb2 import NOSPACE, AlarmRequest
from tests.node.join.machines import checked_writes, machines
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def config_of(member, secret=None):
    values = {"address": member.address, "data-dir": str(member.data_dir), "join": member.flags["join"]}
    values["cluster-secret"] = str(secret or member.flags["cluster-secret"])
    return member_file.parse(member_file.edit(b"", values)).config


def lock_step(member, **options):
    return steps.Lock(config_of(member), **options)


@pytest.mark.rotating
def test_optional_lock_is_left_out_only_in_a_cluster_that_grants_none(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "SETTLE_S", DEADLINE_S)
    with machines(tmp_path) as group:
        group.create()
        first, second, _ = group.members
        with ExitStack() as stack:
            cluster.RestartLock(lock_step(first, is_optional=True), stack, print).acquire()
            assert group.client.lock_info(cluster.LOCK_NAME).holder

        group.client.call(api.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE))
        with ExitStack() as stack:
            with pytest.raises(CommandFailed, match="NOSPACE") as failure:
                cluster.RestartLock(lock_step(first), stack, print).acquire()
            assert "--skip-lock" in failure.value.hint
            lock = cluster.RestartLock(lock_step(first, is_optional=True), stack, print)
            lock.acquire()
            lock.check_held()

        second.stop()
        group.leader()
        monkeypatch.setattr(cluster, "SETTLE_S", 0)
        with ExitStack() as stack, pytest.raises(CommandFailed, match="would remain"):
            cluster.RestartLock(lock_step(first, is_optional=True), stack, print).acquire()


@pytest.mark.rotating
def test_member_is_awaited_at_its_new_endpoints(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "HEALTH_WAIT_S", DEADLINE_S)
    with machines(tmp_path) as group, ExitStack() as stack:
        group.create()
        first = group.members[0]
        lock = cluster.RestartLock(lock_step(first, next_config=config_of(first)), stack, print)
        lock.acquire()
        # As for the last member of a move, nothing listens at the endpoints from before its restart.
        lock._voter_urls = []
        lock._use(replace(config_of(first), advertise_client_urls=parse_urls("https://127.0.0.1:1"), join=None))
        assert lock._survey()[0].membership_error
        lock.await_health()
        assert not lock._survey()[0].membership_error


@pytest.mark.rotating
def test_members_that_restart_at_once_take_turns(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "SETTLE_S", DEADLINE_S)
    monkeypatch.setattr(cluster, "TIMEOUT_S", DEADLINE_S)
    events = []

    def restart(member):
        with ExitStack() as stack:
            lock = cluster.RestartLock(lock_step(member, good_release="/good"), stack, print)
            lock.acquire()
            lock.check_held()
            events.append(member.name)
            member.stop()
            member.launch()
            lock.await_health()
            events.append(member.name)

    # The pool outlasts the members, which exit with the thread that has started them.
    with ThreadPoolExecutor(3) as pool, machines(tmp_path, flags={"enable-auth": "true"}) as group:
        first, second, _ = group.members
        assert cluster.query_peers(config_of(first)) == Peers(errors=[])
        first.data_dir.mkdir(parents=True, exist_ok=True)
        (first.data_dir / NEW_CLUSTER_DEFAULTS).write_text("enable-auth\n")
        group.create()
        assert not (first.data_dir / NEW_CLUSTER_DEFAULTS).exists()
        assert "auth" in cluster.query_peers(config_of(first)).features_in_use
        (tmp_path / "other.pem").write_text(ClusterSecret.create(time.time()).encode())
        assert len(cluster.query_peers(config_of(first, tmp_path / "other.pem")).errors) == 2

        with checked_writes(group.client):
            list(pool.map(restart, group.members))
        assert events[::2] == events[1::2] and len(events) == 6

        second.stop()
        group.leader()
        monkeypatch.setattr(cluster, "SETTLE_S", 0)
        with pytest.raises(CommandFailed, match="cannot be sure that this member may stop") as failure:
            restart(first)
        assert "`/good/bin/kvorum upgrade`" in failure.value.hint and "--" not in failure.value.hint
