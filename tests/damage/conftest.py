import shutil
import subprocess
from pathlib import Path

import pytest

from tests.damage.faults import IoErrors


@pytest.fixture(scope="session")
def io_error_library(tmp_path_factory):
    if shutil.which("cc") is None:
        pytest.skip("injecting I/O errors into RocksDB needs a C compiler (cc)")
    library = tmp_path_factory.mktemp("preload") / "io_errors.so"
    source = Path(__file__).with_name("io_errors.c")
    subprocess.run(["cc", "-std=c23", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


@pytest.fixture
def io_errors(io_error_library, tmp_path):
    return IoErrors(io_error_library, tmp_path / "io-errors")
