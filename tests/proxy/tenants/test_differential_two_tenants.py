"""Two tenants of one proxy run the differential tests of keys, watches, leases and compaction concurrently, with the
same key names.

`tests/differential/routes.py` lists the tests that cannot run beside another tenant, and why.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.pb.rpc_pb2 import DeleteRangeRequest
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.servers import start_proxy

ROOT = Path(__file__).resolve().parents[3]
FILE = """
tenants:
  - {name: one, namespace: one/, authorities: [127.0.0.1]}
  - {name: other, namespace: other/, authorities: [localhost]}
"""
DEADLINE_S = 300.0

pytestmark = pytest.mark.full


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


def start_pytest(proxy: str, rows: tuple[str, ...], **environment: str) -> subprocess.Popen[str]:
    """Runs these differential test files through the proxy."""
    files = [f"tests/differential/test_{name}.py" for name in rows]
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", "--tb=short", "-p", "no:cacheprovider", *files],
        cwd=ROOT,
        env={**os.environ, **environment, "KVORUM_PROXY": proxy, "KVORUM_FULL": "1", "KVORUM_FULL_ONLY": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def expect_success(*runs: subprocess.Popen[str]) -> None:
    try:
        outputs = [run.communicate(timeout=DEADLINE_S)[0] for run in runs]
    finally:
        for run in runs:
            run.kill()
            run.wait()
    for run, text in zip(runs, outputs, strict=True):
        assert run.returncode == 0, _abridged(text)


def _abridged(report: str) -> str:
    """The names of the failed rows, then the start of the first failure: a long diff would hide both."""
    names = [line.partition(" - ")[0] for line in report.splitlines() if line.startswith(("FAILED ", "ERROR "))]
    return "\n".join([*names, report[:6000]])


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
