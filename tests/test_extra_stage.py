"""`make test-extra` must find every test that has more random cases than in `make test`."""

import re

import pytest

from tests.suites import run_suite

pytestmark = pytest.mark.live


def test_extra_stage_runs_only_marked_tests_with_all_their_cases(tmp_path):
    tests = """
        def test_plain(): pass
        @pytest.mark.full
        def test_full(): pass
        @pytest.mark.rounds
        def test_rounds(): assert rounds(8) == 8
    """
    file = "pytestmark = pytest.mark.rounds\nCASES = rounds(8)\ndef test_file(): assert CASES == 8"
    output = run_suite(tmp_path, {"test_a": tests, "test_b": file}, KVORUM_FULL="1", KVORUM_FULL_ONLY="1")
    assert re.findall(r"PASSED .*::(\w+)", output) == ["test_full", "test_rounds", "test_file"]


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
