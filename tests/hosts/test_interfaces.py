"""The table of interfaces is complete, and a server names the required ones that its host lacks."""

import os
import re
import subprocess
import sys

import pytest

from kvorum.base.runtime.requirements import GATEWAY, MEMBER, PROXY
from tests.hosts.interfaces import ALL_OPTIONAL, BASELINE, IN_UNITS, OTHER_SYSTEMS, REQUIRED
from tests.hosts.traffic import ROOT, without
from tests.waiting import DEADLINE_S

MODULES = "os|socket|fcntl|ssl|select|time|termios|resource|mmap"


def interfaces_in(source):
    for module in set(re.findall(rf"import ({MODULES})\n", source)):
        for name in re.findall(rf'{module}(?<![\w.-]{module})(?:\.|(?<=attr\({module}), ")(\w+)', source):
            yield f"{module}.{name}"
    for module, names in re.findall(rf"from ({MODULES}) import (\([^)]+|.+)", source):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", names))
    if "CDLL" in source:
        yield from (f"libc.{name}" for name in re.findall(r'(?:libc|_LIBC|library|CDLL\(.*?\))(?:\.|, ")(\w+)', source))
    yield from (f"socket.{name}" for name in re.findall(r'"((?:TCP|SO)_[A-Z_]+)"', source))
    yield from (re.sub(r"{.*?}", "*", path) for path in re.findall(r'"(/(?:proc|sys)(?:/[^"]*)?)"', source))


def used_interfaces():
    paths = [path for folder in ("kvorum", "node", "proxy", "gateway") for path in (ROOT / folder).rglob("*.py")]
    return {name for path in paths for name in interfaces_in(path.read_text())}


def test_source_uses_only_interfaces_in_the_table():
    used = used_interfaces()
    baseline = [f"{module}.{name}" for module, names in BASELINE.items() for name in names.split()]
    assert used >= {"os.RWF_NOWAIT", "termios.TIOCOUTQ", "select.EPOLLRDHUP", "libc.mallopt", "/proc/*/cmdline"}
    assert not used - {*REQUIRED, *ALL_OPTIONAL, *OTHER_SYSTEMS, *IN_UNITS, *baseline}


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("failure", ["missing", "short", "EPERM"])
@pytest.mark.parametrize(
    ("command", "required"), [("", MEMBER), ("grpc-proxy start", PROXY), ("gateway start", GATEWAY)]
)
def test_server_names_missing_required_interfaces_in_one_line(tmp_path, command, required, failure):
    unaffected = {"missing": "/", "short": ("ssl.", "os.O_", "socket.SO_ERROR"), "EPERM": ("/", "ssl.", "os.O_")}
    names = [name for name in required if not name.startswith(unaffected[failure])]
    result = subprocess.run(
        [sys.executable, "-m", "kvorum", *command.split(), "--invalid-so-that-no-server-starts"],
        env=os.environ | without(names, failure) | {"KVORUM_TEMPORARY_EXIT_CODE": "75"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.stderr.startswith("this host lacks interfaces that kvorum requires: "), result.stderr
    assert (result.returncode, result.stderr.count("\n")) == (1, 1)
    assert re.findall(r"(\S+) \(", result.stderr) == names
