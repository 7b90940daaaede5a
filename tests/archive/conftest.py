import os

import pytest

from ops.archive.build import NAME
from tests.commands import run


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """The unpacked archive, which no test may change."""
    directory = tmp_path_factory.mktemp("archive")
    run(["tar", "--touch", "-xf", os.environ["KVORUM_TEST_ARCHIVE"], "-C", directory])
    root = (directory / NAME).rename(directory / "a b%s$HOME")
    before = {path: path.stat().st_mtime_ns for path in root.rglob("*")}
    yield root
    assert {path: path.stat().st_mtime_ns for path in root.rglob("*")} == before


@pytest.fixture
def host(tmp_path):
    """The options of a subprocess, on a host whose Python settings would break it."""
    for module in ("json", "kvorum", "sitecustomize"):
        (tmp_path / f"{module}.py").write_text("import os; os._exit(99)")
    names = ("PYTHONPATH", "PYTHONHOME", "PYTHONEXECUTABLE", "PYTHONMALLOC", "PYTHONIOENCODING")
    return {"cwd": tmp_path, "env": dict.fromkeys(names, str(tmp_path))}
