"""Extracts the Python examples of docs/client.md."""

import re
from pathlib import Path

from kvorum import Client

PAGE = Path(__file__).parents[3] / "docs" / "client.md"
EXAMPLE = re.compile(r"^```python( title=.mTLS.)?\n(.*?)^```", re.MULTILINE | re.DOTALL)

IMPORT_ALL = """
import importlib, pkgutil
for name in ("kvorum.client", "kvorum.base.cli", "kvorum.ctl", "kvorum.etcd3", "kvorum.base.wire.tls", "kvorum.embed"):
    for module in pkgutil.walk_packages(importlib.import_module(name).__path__, name + "."):
        if not module.name.endswith("gevent_loop"):
            importlib.import_module(module.name)
"""


def examples(tls):
    """Yields each example's code, padded so that line numbers match the page."""
    text = PAGE.read_text()
    for match in EXAMPLE.finditer(text):
        if bool(match[1]) is tls:
            yield "\n" * text.count("\n", 0, match.start(2)) + match[2]


def write_program(server, directory):
    """Empties the server, and writes `program.py`, which imports every client module and runs the examples on it."""
    with Client(server.address) as db:
        db.delete(prefix="")
    port = server.address.rpartition(":")[2]
    code = "".join(examples(tls=False)).replace("2379", port)
    (directory / "program.py").write_text(IMPORT_ALL + code)
