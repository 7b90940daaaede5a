"""The measurement of a release: its statistics, its pages, and a run with tiny loads."""

import json
import shutil
import sys
import tarfile
from pathlib import Path

import pytest

from kvorum import Client, __version__
from loadtest.generators import go_load
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.secure_cluster import disposable_cluster
from loadtest.harness.source_trees import REPOSITORY
from loadtest.speed import bench, commands
from loadtest.speed.figures import SIZES, TABLES, fill_page, format_tables
from loadtest.standalone import value_sizes
from loadtest.suite.fleet_bench import QUICK_FLEET
from loadtest.suite.production_bench import ProductionBench


def results_of(*pairs):
    names = [figure.name for figures in TABLES.values() for figure in figures]
    rounds = [{"kvorum": dict.fromkeys(names, ours), "etcd": dict.fromkeys(names, theirs)} for ours, theirs in pairs]
    return dict.fromkeys([*TABLES, *SIZES], rounds)


def test_ratio_is_the_median_of_the_rounds_own_ratios_and_bold_if_etcd_is_ahead():
    tables = format_tables(results_of((1, 4), (3, 2), (20, 10)))
    assert "| all join: CPU | 3 s | 4 s | **1.50 (0.25\N{EN DASH}2.00)** |" in tables["fleet"]
    assert "| lost leases | 3 (1\N{EN DASH}20) | 4 (2\N{EN DASH}10) |  |" in tables["fleet"]
    assert "**" not in "".join(format_tables(results_of((1, 2))).values())


def test_filling_a_page_replaces_only_the_marked_blocks():
    page = "Text.\n\n<!--speed:a-->\n\n| old |\n| rows |\n\nMore text.\n"
    assert fill_page(page, {"a": r"new \1"}) == "Text.\n\n<!--speed:a-->\n\nnew \\1\n\nMore text.\n"
    with pytest.raises(ValueError, match="lacks <!--speed:b-->"):
        fill_page(page, {"b": "new"})


def test_resumed_run_measures_only_unfinished_loads_of_the_same_setup(tmp_path, monkeypatch):
    def fail():
        yield {Kind.KVORUM: {"CPU": 9}}
        raise go_load.LoadFailed("a server restarted")

    path, setup = tmp_path / "speed.json", {"kvorum": "1"}
    monkeypatch.setattr(bench, "all_loads", lambda: {"a": lambda: [{Kind.KVORUM: {"CPU": 1}}], "b": fail})
    with pytest.raises(go_load.LoadFailed, match="restarted"):
        bench.measure(setup, path)
    monkeypatch.setattr(bench, "all_loads", lambda: {"a": fail, "b": lambda: [{Kind.ETCD: {"CPU": 2}}]})
    with pytest.raises(go_load.LoadFailed, match="another setup"):
        bench.measure({"kvorum": "2"}, path)
    assert bench.measure(setup, path) == {"a": [{"kvorum": {"CPU": 1}}], "b": [{"etcd": {"CPU": 2}}]}


@pytest.mark.parametrize("text", ["", "[]", '{"run": {}}'])
def test_file_of_another_kind_is_rejected_and_kept(tmp_path, text):
    (path := tmp_path / "file").write_text(text)
    with pytest.raises(go_load.LoadFailed, match="no results of this benchmark"):
        bench.measure({}, path)
    with pytest.raises(go_load.LoadFailed, match="not an archive"):
        bench.unpack(path, tmp_path)
    assert path.read_text() == text


@pytest.mark.full
@pytest.mark.live
@pytest.mark.skipif(not go_load.has_go(), reason="needs Go")
@pytest.mark.parametrize("kind", Kind)
def test_only_etcd_may_begin_a_watch_without_previous_values(kind):
    events = 4
    with disposable_cluster(kind, {}, size=1) as cluster, Client(cluster.addresses, tls=cluster.tls) as client:
        load = go_load.GoLoad(cluster.members, cluster.tls, keys=64, value_size=100, settle_s=0)
        for shape in ("fill", "update", "replay"):
            load.measure(shape, total=events)
        # The empty store has revision 1 and the fill is one transaction, so this removes the first update's old value.
        client.compact(3)
        if kind is Kind.ETCD:
            load.measure("replay", total=events)
        else:
            with pytest.raises(go_load.LoadFailed, match=r"status 1\n.*an event lacks its previous value"):
                load.measure("replay", total=events)


@pytest.mark.full
@pytest.mark.live
@pytest.mark.skipif(not go_load.has_go(), reason="needs Go")
def test_run_with_tiny_loads_starts_the_archives_python_and_writes_the_pages(tmp_path, monkeypatch):
    python, calls, docs = tmp_path / "python", tmp_path / "calls", tmp_path / "docs"
    python.write_text(f'#!/bin/sh\necho "$@" >> {calls}\nshift 2\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    with tarfile.open(tmp_path / "archive.tar", "w") as archive:
        archive.add(python, "kvorum-1/python/bin/python")
        for name in ("kvorumctl", "kvorumutl"):
            archive.add(Path(sys.executable).with_name(name), f"kvorum-1/bin/{name}")
    docs.mkdir()
    shutil.copy(REPOSITORY / "docs/speed.md", docs)
    tiny = {"PRODUCTION": ProductionBench(200, 3000, 0.01, 10, 0), "FLEET": QUICK_FLEET._replace(agents=20)}
    for name, value in {**tiny, "ROUNDS": 1, "FLEET_ROUNDS": 1}.items():
        monkeypatch.setattr(bench, name, value)
    for name, value in {
        "KEYS_BY_SIZE": dict.fromkeys(value_sizes.KEYS_BY_SIZE, 200),
        "EVENTS": 64,
        "INDEX_S": 0,
    }.items():
        monkeypatch.setattr(value_sizes, name, value)
    monkeypatch.setattr(commands, "KEYS", 200)
    monkeypatch.setattr(commands, "GETS", 1)
    # etcd 3.5.1 rejects a renewal that a follower forwards before the leader has applied the lease's grant.
    monkeypatch.setattr(
        "loadtest.suite.production_bench.disposable_cluster",
        lambda kind, flags, **options: disposable_cluster(kind, flags, size=1 if kind is Kind.ETCD else 3, **options),
    )
    monkeypatch.setattr(Server, "python", bench.unpack(tmp_path / "archive.tar", tmp_path))
    setup = bench.describe_setup(tmp_path / "archive.tar", "etcd 3.5.1")
    bench.write_pages(setup, bench.measure(setup, tmp_path / "rounds.json"), docs)
    assert "-I -B -m kvorum.node" in calls.read_text() and "-I -B -m kvorum.proxy" in calls.read_text()
    tables = format_tables(json.loads((tmp_path / "rounds.json").read_text())["results"])
    assert all(table in (docs / "speed.md").read_text() for table in tables.values())
    assert f"kvorum {__version__} / etcd 3.5.1" in (docs / "speed.svg").read_text()
