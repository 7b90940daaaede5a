"""What every start of a member loads."""

import subprocess
import sys

from kvorum.node.processes.supervisor import ENTRY_POINTS

LARGE = ("wsproto", "http.client", "email", "html", "cryptography", "jwt", "bcrypt", "dns")
"""What few members need, and loads or is loaded by much."""


def test_what_few_members_need_is_not_loaded_at_each_start() -> None:
    modules = ["kvorum.node.__main__", *(entry.partition(":")[0] for entry in ENTRY_POINTS.values())]
    code = f"import importlib, sys; [importlib.import_module(name) for name in {modules}]; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert set(modules) <= set(loaded)
    assert not set(LARGE) & set(loaded)
