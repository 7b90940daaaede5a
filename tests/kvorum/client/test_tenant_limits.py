"""Idle agents leave a tenant's request rate to its other clients, and paged reads wait for its read rate."""

import json
import time
from contextlib import contextmanager

import pytest

from kvorum import Busy, Client
from kvorum.client import api
from kvorum.client.calls import kv
from kvorum.client.core import Core
from kvorum.client.watch import AsyncWatchReplies
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.slow

KEYS = 30


@contextmanager
def tenant_proxy(directory, **limits):
    """The tenant has 30 KB of values."""
    tenants = directory / "tenants.yaml"
    tenants.write_text(json.dumps({"tenants": [{"name": "a", "namespace": "a/", "default": True, "limits": limits}]}))
    with start_in_process() as member, Client(member.address, timeout=DEADLINE_S) as admin:
        for number in range(KEYS):
            admin.put(f"a/k/{number:02}", bytes(1000))
        with start_in_process_proxy([member.address], {"namespaces-file": str(tenants)}) as proxy:
            yield proxy


def read_live(db):
    with db.live("k/") as live:
        return list(live)


READERS = {
    "scan": lambda db: list(db.scan(prefix="k/")),
    "scan in a namespace": lambda db: list(db.namespace("k/").scan(prefix="")),
    "live": read_live,
    "mirror": lambda db: [item for page in db.mirror("k/").base() for item in page.items],
}


@pytest.mark.parametrize("reader", READERS)
def test_paged_read_beyond_the_read_rate_completes(tmp_path, monkeypatch, reader):
    monkeypatch.setattr(kv, "SCAN_PAGE_KEYS", 5)
    with tenant_proxy(tmp_path, read_bytes_per_second="20KB") as proxy, Client(proxy.address, timeout=DEADLINE_S) as db:
        assert len(READERS[reader](db)) == KEYS


def test_page_that_gets_no_turn_within_its_timeout_raises_busy(tmp_path, monkeypatch):
    monkeypatch.setattr(kv, "SCAN_PAGE_KEYS", 20)
    monkeypatch.setattr(kv, "MIN_ATTEMPT_S", DEADLINE_S - 0.2)
    with (
        tenant_proxy(tmp_path, read_bytes_per_second=100) as proxy,
        Client(proxy.address, timeout=DEADLINE_S) as db,
        pytest.raises(Busy, match="read_bytes_per_second"),
    ):
        list(db.scan(prefix="k/", timeout=DEADLINE_S))


@pytest.mark.parametrize("reader", READERS)
def test_paged_read_outlasts_the_debt_of_its_own_page(tmp_path, monkeypatch, reader):
    """The client's timeout leaves no time for a retry."""
    monkeypatch.setattr(kv, "SCAN_PAGE_KEYS", KEYS - 1)
    monkeypatch.setattr(kv, "MIN_ATTEMPT_S", DEADLINE_S)
    with tenant_proxy(tmp_path, read_bytes_per_second="24KB") as proxy, Client(proxy.address, timeout=DEADLINE_S) as db:
        assert len(READERS[reader](db)) == KEYS


def test_tree_beyond_the_request_rate_completes(tmp_path):
    with tenant_proxy(tmp_path, requests_per_second=20) as proxy:
        result = ctl(proxy, f"tree k/ --width={KEYS}")
    assert (result.status, len(result.out.splitlines())) == (0, KEYS + 1)


@pytest.mark.parametrize("has_writes", [False, True], ids=["quiet cluster", "other keys change"])
def test_live_sends_no_read_before_the_first_use_of_age_which_is_still_small(tmp_path, monkeypatch, has_writes):
    monkeypatch.setattr("kvorum.client.watch.IDLE_PROBE_S", 0.2)
    for name in ("CHECK_INTERVAL_S", "UNOBSERVED_INTERVAL_S"):
        monkeypatch.setattr(f"kvorum.client.recipes.freshness.{name}", 0.01)
    reads, call = [], Core.call

    async def counting_call(core, method, request, **options):
        if method is api.RANGE and request.key == b"k/":
            reads.append(request)
        return await call(core, method, request, **options)

    with tenant_proxy(tmp_path) as proxy, Client(proxy.address, timeout=DEADLINE_S) as db, db.live("k/") as live:
        monkeypatch.setattr(Core, "call", counting_call)
        if has_writes:
            db.put("other", "")
        idle_since = time.monotonic()
        time.sleep(1.5)
        assert not reads
        assert time.monotonic() - live.age > idle_since
        wait_for(lambda: reads)
        assert live.changed(db.put("k/new", "").revision - 1) and "k/new" in live


@pytest.mark.parametrize("is_proxied", [False, True], ids=["member", "proxy"])
def test_idle_live_whose_token_has_expired_sends_no_read(monkeypatch, is_proxied):
    monkeypatch.setattr("kvorum.client.watch.IDLE_PROBE_S", 0.3)
    reads = []

    async def counting_check(_read, key, _seen):
        reads.append(key)
        return False

    restarts = []
    restart = AsyncWatchReplies._restart_without_revision

    async def recording_restart(*arguments, **options):
        has_restarted = await restart(*arguments, **options)
        restarts.append(has_restarted)
        return has_restarted

    monkeypatch.setattr("kvorum.client.watch.is_rolled_back", counting_check)
    monkeypatch.setattr(AsyncWatchReplies, "_restart_without_revision", recording_restart)
    with start_in_process({"bcrypt-cost": "4"}) as member, start_in_process_proxy([member.address], {}) as proxy:
        for command in ("user add root:secret", "user grant-role root root", "auth enable"):
            assert ctl(member, command).status == 0
        address = proxy.address if is_proxied else member.address
        with Client(address, user="root", password="secret", timeout=DEADLINE_S) as db, db.live("k/") as live:
            credentials = db._inner._core._credentials
            time.sleep(0.1)  # the watch opens in the background
            credentials.set_token("expired.1")
            # A put between the login and the new stream would end the idleness, and rightly cause a read.
            wait_for(lambda: reads or any(restarts))
            assert credentials.token not in (None, "expired.1")
            assert live.changed(db.put("k/new", "").revision - 1) and "k/new" in live
    assert not reads
