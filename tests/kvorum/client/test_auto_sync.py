"""`auto_sync=`: the endpoints follow the member list."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum import Client, Unavailable
from kvorum.client.auto_sync import sync_endpoints_forever
from kvorum.embed import Cluster, Server
from kvorum.pb.rpc_pb2 import Member, MemberListResponse
from loadtest.harness.launcher import Port, wait_until
from tests.servers import STABLE_LEADER
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.usefixtures("long_probes")
def test_auto_sync_lets_calls_and_watches_survive_loss_of_only_configured_endpoint():
    with Cluster(3, flags=STABLE_LEADER) as cluster:
        first = cluster.members[0]
        fixed, writer, watcher = (first.client(timeout=DEADLINE_S, auto_sync=interval) for interval in (None, 0.2, 0.2))
        fixed.get("a")
        writer.get("a")
        with watcher.watch("a") as changes:
            wait_until(lambda: set(writer.endpoints) == set(watcher.endpoints) == set(cluster.addresses), "the sync")
            first.stop()
            cluster.leader()
            assert writer.put("a", "1").revision == changes.next(20).revision
        assert writer.status().endpoint != first.address
        assert fixed.endpoints == (first.address,)


def test_advertised_urls_are_adopted_only_if_they_reach_the_same_cluster(kvorum_server, caplog):
    with Port() as closed:
        urls = f"http://127.0.0.1:{closed.number},http://{kvorum_server.address}"
        with Server(flags={"advertise-client-urls": urls}) as server:
            db = server.client(auto_sync=60)
            db.get("a")
            wait_until(lambda: "keeping the endpoints" in caplog.text, "the sync")
            assert db.endpoints == (server.address,)
    with Client(kvorum_server.address.replace("127.0.0.1", "localhost"), auto_sync=60) as db:
        db.get("a")
        wait_until(lambda: db.endpoints == (kvorum_server.address,), "the advertised URL")


def test_auto_sync_ignores_errors_learners_and_plaintext_urls():
    members = [
        Member(name="plain", clientURLs=["http://a:1"]),
        Member(name="learner", isLearner=True, clientURLs=["https://b:1"]),
        Member(name="voter", clientURLs=["https://c:1"]),
    ]
    responses = [MemberListResponse(members=members[:count]) for count in (2, 3)]
    core = Mock(current_endpoint="c:1", call=AsyncMock(side_effect=[Unavailable("down"), *responses, EOFError]))
    settings = Mock(endpoints=())
    with pytest.raises(EOFError):
        asyncio.run(sync_endpoints_forever(core, core.upstream, settings, 0))
    core.upstream.replace.assert_called_once_with((("c:1", True),))


@pytest.mark.parametrize("interval", [0, -1, True, float("nan")])
def test_invalid_auto_sync_interval_is_rejected(interval):
    with pytest.raises(ValueError, match="auto_sync"):
        Client(auto_sync=interval)
