"""The modules that a member imports at every start."""

import subprocess
import sys

import pytest

from kvorum.node.processes.supervisor import ENTRY_POINTS

pytestmark = [pytest.mark.live, pytest.mark.slow]

LARGE = ("wsproto", "http.client", "email", "html", "cryptography", "jwt", "bcrypt", "dns")
"""Heavy modules that few members need."""


def test_heavy_optional_modules_are_not_imported_at_startup() -> None:
    modules = ["kvorum.node.__main__", *(entry.partition(":")[0] for entry in ENTRY_POINTS.values())]
    code = f"import importlib, sys; [importlib.import_module(name) for name in {modules}]; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert set(modules) <= set(loaded)
    assert not set(LARGE) & set(loaded)
