"""A client whose first endpoint is a learner moves to a voter."""

import asyncio
from contextlib import closing

import pytest

from kvorum import AsyncClient, Client, Refused
from kvorum.client import api
from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.harness.launcher import Kind, Server
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S, poll_until

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.usefixtures("long_probes")]


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    with start_kvorum() as voter, closing(Server(Kind.KVORUM, tmp_path_factory.mktemp("m2"), name="m2")) as learner:
        with Client(voter.address, timeout=DEADLINE_S) as db:
            db.add_member(f"http://{learner.peer_address}", learner=True)
        learner.flags |= {
            "initial-cluster": f"m1=http://{voter.peer_address},m2=http://{learner.peer_address}",
            "initial-cluster-state": "existing",
        }
        learner.start()
        yield [learner.address, voter.address]


@pytest.fixture(autouse=True)
def learner_first(monkeypatch):
    monkeypatch.setattr("random.choice", lambda items: items[0])
    monkeypatch.setattr("random.shuffle", lambda items: None)


@pytest.fixture
def voter(endpoints):
    with Client(endpoints[1], timeout=DEADLINE_S) as client:
        yield client


@pytest.fixture
def db(endpoints):
    with Client(endpoints, timeout=DEADLINE_S) as client:
        yield client


def test_login_fails_over_from_learner_to_voter(endpoints, voter):
    with Client(endpoints, user="u", password="p", timeout=DEADLINE_S) as db:
        assert db.put("k", "v").revision == voter.get("k").mod_revision


@pytest.mark.parametrize("max_dedicated_connections", [16, 0])
@pytest.mark.usefixtures("always_busy")
def test_watch_fails_over_from_learner_to_voter(db, voter, monkeypatch, max_dedicated_connections):
    monkeypatch.setattr("kvorum.client.blocking.watch_connection.MAX_CONNECTIONS", max_dedicated_connections)
    revision = voter.put("k", "v").revision
    with db.watch("k", after=revision - 1) as watch:
        assert watch.next(30).revision == revision


def test_keep_alive_once_fails_over_from_learner_to_voter(db, voter):
    assert db.keep_alive_once(voter.grant_lease(60)).TTL == 60


def test_range_stream_fails_over_from_learner_to_voter(db, voter):
    voter.put("streamed", "v")
    replies = db.replies(api.RANGE_STREAM, RangeRequest(key=b"streamed"))
    assert [kv.value for reply in replies for kv in reply.range_response.kvs] == [b"v"]


def test_leasing_client_fails_over_from_learner_to_voter(db, voter):
    with db.leasing("owners/") as leasing:
        assert leasing.put("leased", "v").revision == voter.get("leased").mod_revision


def test_background_lease_renewal_continues_after_failover_to_a_learner(endpoints, monkeypatch):
    renew_after_s = iter([0.05])  # the first renewal is due soon, although the lease cannot expire
    monkeypatch.setattr("kvorum.client.leases.renew_at", lambda sent_at, ttl: sent_at + next(renew_after_s, ttl / 3))

    async def main():
        async with AsyncClient(endpoints, timeout=DEADLINE_S) as db, db.lease(600) as lease:
            db._core.avoid(endpoints[1])
            granted_until = lease.ends_at
            await poll_until(lambda: lease.ends_at != granted_until)
            assert lease.alive

    asyncio.run(main())


def test_watch_raises_if_the_only_endpoint_is_a_learner(endpoints):
    with Client(endpoints[0], timeout=DEADLINE_S) as db, pytest.raises(Refused, match="learner"):
        db.watch("k", after=1).next(30)
