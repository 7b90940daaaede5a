"""Selects the tests of `make test`, `make test-full` and `make test-extra`.

`make test-extra` runs the tests marked `full`, and those marked `rounds`, which have fewer random cases in `make test`.
A test that calls `rounds` needs that marker. If an import calls it, any test of the file may use the result, so the
marker belongs in `pytestmark`.
"""

from collections.abc import Generator

import pytest

from loadtest.harness.launcher import Kind
from tests import seeds


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _mark_runs_against_etcd(items)
    config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
    items[:] = filter(_is_selected, items)


def _mark_runs_against_etcd(items: list[pytest.Item]) -> None:
    """A test that runs against each server runs against etcd only in `make test-full`."""

    def kinds(item: pytest.Item) -> set[Kind]:
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        return {value for value in values if isinstance(value, Kind)}

    with_kvorum = {
        item.function for item in items if kinds(item) == {Kind.KVORUM} and not item.get_closest_marker("full")
    }
    for item in items:
        if kinds(item) == {Kind.ETCD} and item.function in with_kvorum:
            item.add_marker(pytest.mark.full)


def _is_selected(item: pytest.Item) -> bool:
    if item.get_closest_marker("full"):
        return seeds.FULL
    return not seeds.FULL_ONLY or _is_in_extra_stage(item)


def _is_in_extra_stage(node: pytest.Item | pytest.Collector) -> bool:
    return any(marker.name in ("full", "rounds") for marker in node.iter_markers())


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator:
    return (yield from _require_marker(collector, "the file calls `rounds`, so `pytestmark` needs the marker `rounds`"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator:
    return (yield from _require_marker(item, "the test calls `rounds`, so it needs the marker `rounds`"))


def _require_marker(node: pytest.Item | pytest.Collector, message: str) -> Generator:
    """Fails the report of a node without the marker if `rounds` was called since the previous report."""
    report = yield
    was_called, seeds.rounds_was_called = seeds.rounds_was_called, False
    if was_called and report.passed and not _is_in_extra_stage(node):
        report.outcome, report.longrepr = "failed", message
    return report
