"""The tables that `make overload` writes into the manual."""

from argparse import Namespace
from collections import Counter

import pytest

from loadtest.harness.source_trees import REPOSITORY
from loadtest.overload import tables
from loadtest.overload.__main__ import servers_for
from loadtest.overload.loads import ARRIVALS, CROWDS, LOADS
from loadtest.overload.run import KILL_MIB, Result

DEFAULTS = Namespace(
    kind=None, target=None, tenant=None, front_core=False, commit="", member_mib=512, proxy_mib=256, sync_delay_ms=0
)


@pytest.fixture
def page(tmp_path):
    return (REPOSITORY / "docs" / "speed.md").copy_into(tmp_path)


def results_of(loads):
    numbers = Counter(peak_per_s=2000, completed_per_s=1500)
    peaks = {"member": {"apply": 300, "sockets": 20}, "proxy": {"main": 100}}
    result = Result(numbers, quiet={"p99_ms": 12.3}, seconds=[9.87], peaks=peaks)
    return {name: {label: result for label, _ in servers_for(name, DEFAULTS, None)} for name in loads}


def test_whole_run_writes_all_tables(page):
    results = results_of([*LOADS, *ARRIVALS, *CROWDS])
    results["puts"][tables.ETCD_MEMBER] = Result(peaks={"member": {"main": KILL_MIB + 1}})
    results["puts"][tables.ETCD_PROXY] = Result(violations=["no result: a load has failed"])
    results["crowd-40"][tables.ETCD_PROXY] = Result(Counter(failed=1), Counter(timeout=1), seconds=[60.0])
    assert tables.write_tables(results, "A and B", page) == ["memory", "rates", "crowds"]
    text = page.read_text()
    assert text.count("Measured with A and B.") == 3
    assert f"| {LOADS['puts'].description} | 320 | 100 | over 6,144 | no result | 12 ms |" in text
    assert "| kvorum proxy, prefix tenant |  |  | 75% (1,500/s) | 75% (1,500/s) |" in text
    assert "| etcd proxy | not done | 9.9 s | 9.9 s |" in text


def test_every_row_has_as_many_cells_as_its_heading(page):
    tables.write_tables(results_of([*LOADS, *ARRIVALS, *CROWDS]), "A and B", page)
    written = [block for block in page.read_text().split("\n\n") if block.startswith("|") and "kvorum proxy" in block]
    assert len(written) >= 3
    for table in written:
        assert len({row.count("|") for row in table.splitlines()}) == 1, table


def test_table_with_a_missing_load_stays_unchanged(page):
    before = page.read_text()
    assert tables.write_tables(results_of(["puts", "put-rate", "crowd-40"]), "A and B", page) == []
    assert page.read_text() == before
