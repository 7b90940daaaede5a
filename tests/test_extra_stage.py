"""`make test-extra` must find every test that has more random cases than in `make test`."""

import pytest

from tests.extra_stage import names_with_rounds


@pytest.mark.parametrize(
    "source",
    [
        "def test_it(): range(rounds(8))",
        "@settings(max_examples=rounds(8))\nasync def test_it(): pass",
        "def test_it(): helper()\ndef helper(): return CASES\nCASES: int = rounds(8)",
        "def cases(): return rounds(8)\ndef test_it(cases): pass",
        "def cases(): return rounds(8)\n@pytest.mark.usefixtures('cases')\ndef test_it(): pass",
        "test_it = Machine.TestCase\ntest_it.settings = settings(max_examples=rounds(8))",
        "CASES = []\nCASES.extend(range(rounds(8)))\ndef test_it(): return CASES",
    ],
)
def test_only_the_tests_that_reach_rounds_depend_on_it(source):
    names = names_with_rounds(f"{source}\ndef test_other(tmp_path): pass")
    assert "test_it" in names and "test_other" not in names


@pytest.mark.parametrize(
    "source",
    [
        "pytestmark = pytest.mark.parametrize('seed', range(rounds(8)))",
        "@pytest.fixture(autouse=True, params=range(rounds(8)))\ndef seed(): pass",
    ],
)
def test_rounds_of_a_whole_module_apply_to_each_test(source):
    assert "test_it" in names_with_rounds(f"{source}\ndef test_it(): pass")
