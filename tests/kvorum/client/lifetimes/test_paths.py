"""Objects with a lifetime behind a proxy or gateway that is limited, cut off or restarted."""

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import Client, PermissionDenied
from tests.kvorum.client.lifetimes.scenarios import TTL
from tests.servers import start_gateway, start_kvorum_cluster, start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("kvorum.client.recipes.freshness.CHECK_INTERVAL_S", 0.02)


def wait_until_confirmed(live):
    since = time.monotonic()
    wait_for(lambda: time.monotonic() - live.age > since)


def test_age_of_a_quiet_prefix_is_reset_in_a_quiet_and_in_a_changing_cluster(db):
    with db.live("quiet/") as live:
        revision = live.revision
        wait_until_confirmed(live)
        db.put("other", "")
        wait_until_confirmed(live)
        assert live.revision == revision


@pytest.mark.full
def test_age_grows_while_the_member_behind_a_proxy_is_cut_off_from_its_peers():
    with (
        start_kvorum_cluster(relayed=True) as cluster,
        start_proxy([cluster.members[0].address]) as proxy,
        Client(proxy.address, timeout=DEADLINE_S) as db,
        db.live("quiet/") as live,
    ):
        db.put("other", "")
        wait_until_confirmed(live)
        cluster.links.isolate(cluster.members[0].name)
        wait_for(lambda: live.age > 2)
        cluster.links.heal()
        wait_until_confirmed(live)


@pytest.mark.full
def test_recipes_poll_while_their_tenant_is_at_its_limit_of_watches(address, tmp_path):
    tenants = tmp_path / "tenants.yaml"
    tenants.write_text(
        json.dumps({"tenants": [{"name": "a", "namespace": "a/", "default": True, "limits": {"watches": 1}}]})
    )
    with (
        start_proxy([address], {"namespaces-file": str(tenants)}) as proxy,
        Client(proxy.address, timeout=DEADLINE_S) as db,
        db.watch("the only one"),
        db.live("k") as live,
    ):
        lock = db.lock("n", ttl=TTL).acquire()
        for _ in range(3):
            live.changed(db.put("k", "").revision - 1)
        lock.check()
        db.delete(lock.key)
        assert lock.lost.wait(DEADLINE_S)


@pytest.mark.full
def test_lock_wait_and_mapping_continue_after_a_gateway_restart(address, admin):
    admin.put("gated/0", "")
    with (
        ThreadPoolExecutor(1) as pool,
        start_gateway([address]) as gateway,
        Client(gateway.address, timeout=DEADLINE_S) as db,
        db.live("gated/") as live,
    ):
        waiting = pool.submit(db.lock("gated", ttl=TTL).acquire)
        wait_for(lambda: len(live) == 2)
        gateway.kill()
        admin.delete("gated/0")
        gateway.start()
        key = waiting.result(DEADLINE_S).key
        wait_for(lambda: list(live) == [key])


def test_mapping_whose_watch_has_failed_permanently_raises_on_reads(db, monkeypatch):
    async def denied(*_):
        raise PermissionDenied("permission denied")

    monkeypatch.setattr("kvorum.client.core.Core.stream", denied)
    with db.live("k") as live:
        for use in (live.changed, live.items, lambda: live.get("k")):
            with pytest.raises(PermissionDenied):
                use()


@pytest.mark.parametrize("accepts", [True, False], ids=["hung process", "dropped packets"])
@pytest.mark.usefixtures("always_busy")
def test_blocking_connections_reach_the_second_address_of_a_name(address, monkeypatch, accepts):
    with (
        socket.create_server(("127.0.0.1", 0), backlog=16 if accepts else 0) as unresponsive,
        socket.create_connection(unresponsive.getsockname()),
    ):
        host, port = address.split(":")
        addresses = [unresponsive.getsockname(), (host, int(port))]
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda *_, **__: [(socket.AF_INET, socket.SOCK_STREAM, 0, "", one) for one in addresses],
        )
        with Client("localhost:1", timeout=DEADLINE_S) as db, db.watch("k") as watch:
            assert db.put("k", "").revision == watch.next(DEADLINE_S).revision
            assert db._runner._thread is None
