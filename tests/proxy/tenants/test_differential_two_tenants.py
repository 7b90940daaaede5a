"""Two tenants of one proxy run the differential tests of keys, watches, leases and compaction concurrently, with the
same key names.

`tests/differential/routes.py` lists the tests that cannot run beside another tenant, and why.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.pb.rpc_pb2 import DeleteRangeRequest
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.proxy.differential_runs import expect_success, start_pytest
from tests.servers import start_proxy

FILE = """
tenants:
  - {name: one, namespace: one/, authorities: [127.0.0.1]}
  - {name: other, namespace: other/, authorities: [localhost]}
"""

pytestmark = [pytest.mark.live, pytest.mark.full]


@pytest.fixture
def proxies(kvorum_server: Server, direct: Api, tmp_path: Path) -> Iterator[tuple[str, str]]:
    """The proxy's address for each of the two tenants, whose keys have been deleted."""
    for name in (b"one", b"other"):
        direct(DeleteRangeRequest(key=name + b"/", range_end=name + b"0"))
    path = tmp_path / "tenants.yaml"
    path.write_text(FILE)
    with start_proxy([kvorum_server.address], {"namespaces-file": str(path)}) as proxy:
        port = proxy.address.rpartition(":")[2]
        yield f"127.0.0.1:{port}", f"localhost:{port}"


@pytest.mark.timed  # some of its rows are timed
def test_two_tenants_pass_differential_suite_concurrently(proxies: tuple[str, str]) -> None:
    rows = ("lease", "locks", "put_delete", "range", "txn", "watch", "watch_events")
    expect_success(*(start_pytest(proxy, rows) for proxy in proxies))


def test_compaction_does_not_affect_tenant_reading_no_history(proxies: tuple[str, str], kvorum_server: Server) -> None:
    """An administrator compacts for the first tenant, while the second runs tests that read no history (unlike
    RangeStream and the `prev_kv` of events)."""
    first, second = proxies
    expect_success(
        start_pytest(first, ("compact_hash", "watch", "watch_events"), KVORUM_MEMBER=kvorum_server.address),
        start_pytest(second, ("put_delete", "txn", "watch")),
    )
