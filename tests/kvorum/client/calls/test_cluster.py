"""Operator calls through the client, against both servers: members, leadership, alarms, maintenance."""

import contextlib

import pytest

from kvorum import Client, EtcdError, NoSpace, Refused
from kvorum.client import api
from kvorum.client.values import Alarm
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind, Server
from tests.member_changes import wait_for_previous_change
from tests.servers import STABLE_LEADER
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.usefixtures("long_probes")]


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def members(request, tmp_path):
    """One running member and one that has not been started."""
    with contextlib.ExitStack() as stack:
        servers = []
        for name in ("m1", "m2"):
            (tmp_path / name).mkdir()
            member = Server(request.param, tmp_path / name, name=name)
            member.flags |= STABLE_LEADER
            stack.callback(member.close)
            servers.append(member)
        urls = {member.name: f"http://{member.peer_address}" for member in servers}
        servers[1].flags |= {
            "initial-cluster": ",".join(f"{name}={url}" for name, url in urls.items()),
            "initial-cluster-state": "existing",
        }
        servers[0].start()
        yield servers


def retry_until_accepted(change):
    """Retries a membership change until the cluster accepts it, and returns the result."""
    results = []

    def try_change():
        try:
            results.append(change())
        except EtcdError as error:
            assert not error.maybe_applied, error
            return False
        return True

    wait_for(try_change)
    return results[0]


def test_client_adds_promotes_updates_and_removes_members_and_moves_leader(members):
    first, second = members
    url = f"http://{second.peer_address}"
    with Client([first.address, second.address], timeout=DEADLINE_S) as db:
        (first_member,) = db.members()
        learner = db.add_member(url, learner=True)
        assert (learner.name, learner.peer_urls, learner.learner) == ("", (url,), True)
        with pytest.raises(Refused, match="in sync with leader"):
            db.promote_member(learner.id)
        second.start()
        retry_until_accepted(lambda: db.promote_member(learner.id))
        joined = next(member for member in db.members() if member.id == learner.id)
        assert (joined.name, joined.client_urls, joined.learner) == ("m2", (f"http://{second.address}",), False)

        if second.kind is Kind.ETCD:  # it ignores a transfer until it has applied its promotion
            wait_for(lambda: not db.status(second.address).learner)
            wait_for_previous_change(second)
        db.move_leader(learner.id)
        wait_for(lambda: db.status(second.address).is_leader)
        assert db.status(first.address).leader == learner.id
        db.move_leader(first_member.id)
        wait_for(lambda: db.status(first.address).is_leader)

        wait_for_previous_change(first)
        third = retry_until_accepted(lambda: db.add_member(["http://127.0.0.1:1", "http://127.0.0.1:2"]))
        assert not third.learner
        with pytest.raises(Refused, match="not enough started members") as rejected:
            db.add_member("http://127.0.0.1:4")
        assert not rejected.value.maybe_applied
        wait_for_previous_change(first)
        db.update_member(third.id, "http://127.0.0.1:3")
        assert next(member for member in db.members() if member.id == third.id).peer_urls == ("http://127.0.0.1:3",)
        wait_for_previous_change(first)
        db.remove_member(third.id)
        wait_for_previous_change(first)
        with pytest.raises(EtcdError, match="member not found"):
            db.remove_member(third.id)
    with Client(first.address, timeout=DEADLINE_S) as db:  # the removed member may exit before it responds
        wait_for_previous_change(first)
        retry_until_accepted(lambda: db.remove_member(learner.id))
        assert [member.id for member in db.members()] == [first_member.id]


def test_nospace_alarm_rejects_writes_until_disarmed(db, server):
    member = db.status().member_id
    raised = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member, alarm=rpc.NOSPACE)
    db.call(api.ALARM, raised)
    try:
        assert db.alarms() == (Alarm(member, "nospace"),)
        with pytest.raises(NoSpace) as rejected:
            db.put("a", "x")
        assert rejected.value.maybe_applied == (server.kind is Kind.ETCD), "only etcd may apply such a write"
    finally:
        assert db.disarm() == (Alarm(member, "nospace"),)
    assert db.alarms() == ()
    db.put("a", "x")


def test_hash_keys_and_defragment_work_on_a_given_member(db, server):
    at = db.put("a", "x").revision
    before = db.hash_keys()
    assert db.hash_keys(server.address, revision=at) == before
    db.put("a", "y")
    assert db.hash_keys().hash != before.hash
    assert db.hash_keys(revision=at).hash == before.hash
    db.defragment()
    db.defragment(server.address, timeout=DEADLINE_S)
    assert db.get("a").text == "y"


def test_raw_downgrade_call_rejects_invalid_target_version(db):
    request = rpc.DowngradeRequest(action=rpc.DowngradeRequest.VALIDATE, version="9.9.0")
    with pytest.raises(EtcdError) as rejected:
        db.call(api.DOWNGRADE, request)
    if rejected.value.code == Code.UNIMPLEMENTED:
        pytest.skip("this release has no downgrades")
    assert "target version" in rejected.value.message
