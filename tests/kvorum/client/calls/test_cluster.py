"""What operators do through the client, against both servers: members, leaders, alarms, maintenance."""

import contextlib

import pytest

from kvorum import Client, EtcdError, NoSpace, Refused
from kvorum.client import api
from kvorum.client.values import Alarm
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind, Server
from tests.kvorum.client.recipes.test_locks import until

CHANGE_S = 60
"""Members refuse changes until all their links have stood for a while."""


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def members(request, tmp_path):
    """One that runs, and one that has not started."""
    with contextlib.ExitStack() as stack:
        made = []
        for name in ("m1", "m2"):
            (tmp_path / name).mkdir()
            member = Server(request.param, tmp_path / name, name=name)
            stack.callback(member.close)
            made.append(member)
        urls = {member.name: f"http://{member.peer_address}" for member in made}
        made[1].flags |= {
            "initial-cluster": ",".join(f"{name}={url}" for name, url in urls.items()),
            "initial-cluster-state": "existing",
        }
        made[0].start()
        yield made


def accepted(change):
    """What the cluster answers once it is ready for a change."""
    answers = []

    def tried():
        try:
            answers.append(change())
        except EtcdError as error:
            assert not error.maybe_applied, error
            return False
        return True

    until(tried, CHANGE_S)
    return answers[0]


def test_a_cluster_grows_changes_and_shrinks(members):
    first, second = members
    url = f"http://{second.peer_address}"
    with Client([first.address, second.address], timeout=15) as db:
        (founder,) = db.members()
        learner = db.add_member(url, learner=True)
        assert (learner.name, learner.peer_urls, learner.learner) == ("", (url,), True)
        with pytest.raises(Refused, match="in sync with leader"):
            db.promote_member(learner.id)
        second.start()
        accepted(lambda: db.promote_member(learner.id))
        joined = next(member for member in db.members() if member.id == learner.id)
        assert (joined.name, joined.client_urls, joined.learner) == ("m2", (f"http://{second.address}",), False)

        db.move_leader(learner.id)
        until(lambda: db.status(second.address).is_leader)
        assert db.status(first.address).leader == learner.id
        db.move_leader(founder.id)
        until(lambda: db.status(first.address).is_leader)

        third = accepted(lambda: db.add_member(["http://127.0.0.1:1", "http://127.0.0.1:2"]))
        assert not third.learner
        with pytest.raises(Refused, match="not enough started members") as refused:
            db.add_member("http://127.0.0.1:4")
        assert not refused.value.maybe_applied
        db.update_member(third.id, "http://127.0.0.1:3")
        assert next(member for member in db.members() if member.id == third.id).peer_urls == ("http://127.0.0.1:3",)
        db.remove_member(third.id)
        with pytest.raises(EtcdError, match="member not found"):
            db.remove_member(third.id)
    with Client(first.address, timeout=15) as db:  # the member that goes may end before it answers
        accepted(lambda: db.remove_member(learner.id))
        assert [member.id for member in db.members()] == [founder.id]


def test_alarms_refuse_writes_until_they_are_disarmed(db):
    member = db.status().member_id
    raised = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member, alarm=rpc.NOSPACE)
    db.call(api.ALARM, raised)
    try:
        assert db.alarms() == (Alarm(member, "nospace"),)
        with pytest.raises(NoSpace) as refused:
            db.put("a", "x")
        assert refused.value.maybe_applied, "etcd applies the write that exceeds its quota"
    finally:
        assert db.disarm() == (Alarm(member, "nospace"),)
    assert db.alarms() == ()
    db.put("a", "x")


def test_maintenance_of_one_member(db, server):
    at = db.put("a", "x").revision
    before = db.hash_keys()
    assert db.hash_keys(server.address, revision=at) == before
    db.put("a", "y")
    assert db.hash_keys().hash != before.hash
    assert db.hash_keys(revision=at).hash == before.hash
    db.defragment()
    db.defragment(server.address, timeout=60)
    assert db.get("a").text == "y"


def test_a_downgrade_is_checked_by_message(db):
    request = rpc.DowngradeRequest(action=rpc.DowngradeRequest.VALIDATE, version="9.9.0")
    with pytest.raises(EtcdError) as refused:
        db.call(api.DOWNGRADE, request)
    if refused.value.code == Code.UNIMPLEMENTED:
        pytest.skip("this release has no downgrades")
    assert "target version" in refused.value.message
