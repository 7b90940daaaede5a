"""No test may fall between the stages of the Makefile and of CI."""

import json
import os
import re
import sys
from collections import defaultdict
from functools import cache
from textwrap import dedent

import pytest

from tests.commands import run
from tests.parts import PARTS, TESTS
from tests.tiers import QUICK, ROOT, ROTATIONS, cannot_match

pytestmark = [pytest.mark.live, pytest.mark.slow]

ENVIRONMENT = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)}

LIST_MARKERS = """
import json, pathlib, sys, pytest
class Plugin:
    def pytest_collection_finish(self, session):
        tests = {t.nodeid: {m.name: m.kwargs.get("number", 1) for m in t.iter_markers()} for t in session.items}
        pathlib.Path(sys.argv[1]).write_text(json.dumps(tests))
sys.exit(pytest.main(["--collect-only", "-qq"], [Plugin()]))
"""


def expressions(*arguments):
    """The marker expressions that make would run."""
    commands = run(["make", "--dry-run", "-f", ".ci/stages.mk", *arguments], cwd=ROOT, env=ENVIRONMENT).stdout
    return re.findall(r"(?:pytest|tests.archive.run \S+) -n [^']* -m '([^']*)'", commands)


class Marker(int):
    """Zero if a test lacks it. With this, a marker expression is also one of Python."""

    def __call__(self, number):
        return self == number


def test_stages_and_parts_add_up_to_the_whole_collection(tmp_path):
    run([sys.executable, "-c", LIST_MARKERS, tmp_path / "tests"], cwd=ROOT, env=os.environ | {"KVORUM_FULL": "1"})
    files = defaultdict(set)
    for test, markers in json.loads((tmp_path / "tests").read_text()).items():
        files[frozenset(markers.items())].add(ROOT / test.partition("::")[0])
    assert len(set().union(*files.values())) > 700
    ordinary = expressions("test", "timed")
    full = ["meta"]  # only `make test-full` runs the tests of tests
    last_parts = list(PARTS)[-ROTATIONS:]
    slow = [stage for number in last_parts for stage in expressions("slow", f"PART={number}")]
    always = [stage for number in last_parts for stage in expressions("always", f"PART={number}")]
    as_root = expressions("test-root", "MARKERS=not part and not timed")
    as_root += expressions("test-root", "MARKERS=timed and not part")
    for number in PARTS:
        full += expressions("part", "part-timed", f"PART={number}")
        as_root += expressions("part-root", f"PART={number}")
    everything, smoke = expressions("test-full"), expressions("test-dist")
    assert ordinary[0] == QUICK
    is_ignored = cache(cannot_match)

    for markers, paths in files.items():
        has = defaultdict(Marker, {name: Marker(value) for name, value in markers})

        def count(stages, has=has, paths=paths):
            matching = [stage for stage in stages if eval(stage, {}, has)]
            assert not [(path, stage) for path in paths for stage in matching if is_ignored(path, stage)]
            return len(matching)

        assert count(everything) == 1, paths
        runs = 1 if has["rotating"] else ROTATIONS
        assert count(slow) in (0, runs) and count(always) in (0, runs), paths
        assert count(ordinary) + bool(count(slow)) == (not has["full"]), paths
        assert count(full) + bool(count(always)) == (has["full"] or has["rounds"]), paths
        assert count(as_root) == has["root"], paths
        assert count(smoke) == (has["smoke"] and not has["full"]), paths


def test_ci_runs_one_of_the_parts_and_accepts_each():
    assert expressions("part")[0] in {expressions("part", f"PART={number}")[0] for number in PARTS}


def test_consecutive_parts_run_all_rotations():
    numbers = [re.search(r"rotation\(number=(\d)", expressions("slow", f"PART={part}")[0])[1] for part in PARTS]
    assert numbers == [str(number + 1) for number in range(ROTATIONS)] * (len(PARTS) // ROTATIONS)


def test_every_prefix_of_a_part_matches_a_file():
    assert not [prefix for prefixes in PARTS.values() for prefix in prefixes if not list(TESTS.glob(f"{prefix}*"))]


def run_suite(directory, files, *flags, status=0):
    """Runs the modules, given as source by name, under this suite's plugins. Returns pytest's output."""
    for name, source in files.items():
        (directory / f"{name}.py").write_text(f"import pytest, time\nfrom tests.seeds import rounds\n{dedent(source)}")
    options = [f"-c{ROOT}/pyproject.toml", "--rootdir=.", "-ptests.conftest", "--basetemp=tmp", "-rA", *flags, "."]
    return run([sys.executable, "-m", "pytest", *options], status, cwd=directory, env=ENVIRONMENT).stdout


def test_rounds_without_the_marker_fails_the_test_or_file_that_calls_it(tmp_path):
    tests = """
        @pytest.fixture
        def cases(): return rounds(8)
        def test_fixture(cases): pass
        def test_body(): rounds(8)
        def test_plain(): pass
    """
    file = "CASES = rounds(8)\n@pytest.mark.rounds\ndef test_marked(): pass\ndef test_forgotten(): assert CASES"
    output = run_suite(tmp_path, {"test_a": file, "test_b": tests}, "--continue-on-collection-errors", status=1)
    assert set(re.findall(r"^[A-Z]+ test_\S+", output, re.MULTILINE)) == {
        "ERROR test_a.py",
        "ERROR test_b.py::test_fixture",
        "FAILED test_b.py::test_body",
        "PASSED test_b.py::test_plain",
    }
    assert "needs the marker `rounds`" in output


def test_summary_names_costly_unmarked_tests_and_the_causes_of_skips(tmp_path):
    tests = """
        def test_unmarked():
            end = time.process_time() + 0.4
            while time.process_time() < end: pass
        @pytest.mark.slow
        def test_marked(): test_unmarked()
        def test_one(): pytest.skip("no tool")
        def test_other(): pytest.skip("no tool")
    """
    output = run_suite(tmp_path, {"test_a": tests}, "-n1", "--costs=4", "-rN")
    costliest, unmarked = output.split("without the marker")
    assert "::test_marked" in costliest and "::test_marked" not in unmarked and "::test_unmarked" in unmarked
    assert "skipped 2: no tool" in output
