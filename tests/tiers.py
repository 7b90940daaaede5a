"""Sets and enforces the markers by which the Makefile selects tests. docs/contributing.md explains each of them."""

import ast
import os
import re
import zlib
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

from loadtest.harness.launcher import Kind
from tests import fork_server, seeds
from tests.parts import part_of

ROOT = Path(__file__).parents[1]

NOT_QUICK = ("slow", "timed", "full")

QUICK = " and ".join(f"not {name}" for name in NOT_QUICK)
"""The tests of `make test`, and of `pytest` without a path, marker or keyword."""

ROTATIONS = 3
"""CI runs each case of a `rotating` test in one of this many consecutive releases."""

WRITTEN_IN_FILE = ("always", "root", "smoke", "timed")
"""No hook or helper adds these markers, so a file that does not mention one has no such test."""


def has_marker(node: pytest.Item | pytest.Collector, *names: str) -> bool:
    return any(marker.name in names for marker in node.iter_markers())


def may_start_processes(item: pytest.Item) -> bool:
    return has_marker(item, "live", "timed")


def cannot_match(path: Path, expression: str) -> bool:
    """Whether the text of a file shows that `-m expression` selects none of its tests."""
    try:
        tree = ast.parse(expression, mode="eval").body
    except SyntaxError:  # It is empty, or pytest reports the error.
        return False
    is_conjunction = isinstance(tree, ast.BoolOp) and isinstance(tree.op, ast.And)
    source = path.read_text(encoding="utf-8")
    file_markers = "".join(re.findall(r"^pytestmark = (\[\n.*?^\]|.*?$)", source, re.MULTILINE | re.DOTALL))
    false_terms = {name for name in WRITTEN_IN_FILE if f"mark.{name}" not in source}
    false_terms |= {f"not {name}" for name in re.findall(r"mark\.(\w+)", file_markers)}
    return any(
        term in false_terms or (term.startswith("part(") and term != f"part(number={part_of(path)})")
        for term in map(ast.unparse, tree.values if is_conjunction else [tree])
    )


def _kinds(item: pytest.Item) -> set[Kind]:
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    return {value for value in values if isinstance(value, Kind)}


def _assign_rotations(items: list[pytest.Item]) -> None:
    """Deals the cases of each `rotating` test to the rotations, so that every CI run has a part of each large table.

    The test's name selects the first rotation, which spreads the tests that have a single case.
    """
    cases_seen = Counter()
    for item in items:
        is_in_ci_stage = has_marker(item, "always") or not has_marker(item, "full")
        if has_marker(item, "rotating") and is_in_ci_stage:
            position = zlib.crc32(item.originalname.encode()) + cases_seen[item.function]
            cases_seen[item.function] += 1
            item.add_marker(pytest.mark.rotation(number=position % ROTATIONS + 1))


class Tiers:
    def pytest_configure(self, config: pytest.Config) -> None:
        if config.option.markexpr or seeds.FULL:
            return
        is_whole_suite = config.args_source is not config.ArgsSource.ARGS and not config.option.keyword
        config.option.markexpr = QUICK if is_whole_suite else "not full"

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        """Each worker would otherwise import hundreds of files in which it runs no test."""
        return (collection_path.match("test_*.py") and cannot_match(collection_path, config.option.markexpr)) or None

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        with_kvorum = {
            item.function for item in items if _kinds(item) == {Kind.KVORUM} and not has_marker(item, "full")
        }
        for item in items:
            # A test that runs against each server runs against etcd only in the full tier.
            if _kinds(item) == {Kind.ETCD} and item.function in with_kvorum:
                item.add_marker(pytest.mark.full)
            if has_marker(item, "full", "rounds") and not has_marker(item, "always", "meta"):
                item.add_marker(pytest.mark.part(number=part_of(item.path)))
            if has_marker(item, "root") and os.geteuid() != 0:
                item.add_marker(pytest.mark.skip(reason="needs root: make test-root"))
        _assign_rotations(items)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        self._started_before = fork_server.started_processes
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        result = yield
        if fork_server.started_processes != self._started_before and not may_start_processes(item):
            pytest.fail("the test started a process, so it needs the marker `live` or `timed`", pytrace=False)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator:
        return _require_rounds_marker(collector, (yield), "the file calls `rounds`, so `pytestmark`")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator:
        return _require_rounds_marker(item, (yield), "the test calls `rounds`, so it")


def _require_rounds_marker(node: pytest.Item | pytest.Collector, report, subject: str):
    """Fails the report if `rounds` was called since the previous one, but CI would never run all the random cases."""
    was_called, seeds.rounds_was_called = seeds.rounds_was_called, False
    if was_called and report.passed and not has_marker(node, "full", "rounds"):
        report.outcome, report.longrepr = "failed", f"{subject} needs the marker `rounds`"
    return report
