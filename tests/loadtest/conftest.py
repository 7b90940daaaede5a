import subprocess

import pytest

from loadtest.generators import go_load


@pytest.fixture(scope="module")
def has_go_modules():
    """A Go that is too old, or cannot download its modules, counts as none. A compile error still fails."""
    return go_load.has_go() and subprocess.call(["go", "mod", "download"], cwd=go_load.SOURCE) == 0


@pytest.fixture
def go_modules(has_go_modules):
    if not has_go_modules:
        pytest.skip("the test needs Go and its modules")
