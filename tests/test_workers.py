"""A parallel run imports each file once, and loses no result."""

import re

import pytest

from tests.suites import run_suite

pytestmark = pytest.mark.live


def test_workers_report_every_outcome_and_the_cost_of_each_file(tmp_path):
    source = """
        IMPORTED_BY = os.getpid()
        @pytest.fixture(scope="module")
        def server():
            yield
            raise OSError("cannot stop")
        def test_passes(server): assert os.getppid() == IMPORTED_BY
        def test_skips(): pytest.skip()
        def test_fails():
            print("output of", __name__)
            assert 1 == 2
    """
    files = dict.fromkeys(("test_a", "test_b", "test_c"), source)
    output = run_suite(tmp_path, files, "--workers=2", "--costs=3", status=1)
    assert "3 failed, 3 passed, 3 skipped, 3 errors" in output
    for name in files:
        assert f"-\noutput of {name}\n" in output
        assert re.search(rf" 3  {name}.py\n", output)
    assert " 9  all files\n" in output


def test_worker_that_exits_fails_the_run_and_names_its_test(tmp_path):
    output = run_suite(tmp_path, {"test_a": "def test_exits(): os._exit(0)"}, "--workers=2", status=1)
    assert "a worker exited with status 0 in test_a.py::test_exits" in output
