"""Real servers under traffic, on hosts that lack the optional interfaces."""

import shutil
import subprocess
import sys

import pytest

from tests.hosts.interfaces import ALL_OPTIONAL
from tests.hosts.traffic import ROOT, serve_traffic, without
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.mark.smoke
def test_servers_serve_without_any_optional_interface(tmp_path):
    serve_traffic(tmp_path, without(ALL_OPTIONAL, "missing"))


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize(
    "failure",
    [
        "EPERM",
        "short",
        *(
            pytest.param(name, marks=pytest.mark.full)
            for name in ("empty", "ENOSYS", "ENOPROTOOPT", "EOPNOTSUPP", "EINVAL")
        ),
    ],
)
def test_servers_serve_if_all_optional_interfaces_fail(tmp_path, failure):
    # With /proc/stat, the process metrics go on to read the other files.
    serve_traffic(tmp_path, without([name for name in ALL_OPTIONAL if name != "/proc"], failure), proxy_workers=2)


# The whole sandbox gets one process's share of a busy machine. Its proxy then starts in over a minute, instead of 3 s.
@pytest.mark.root
@pytest.mark.timed
@pytest.mark.skipif(not shutil.which("runsc"), reason="needs gVisor's runsc")
def test_servers_serve_under_gvisor(tmp_path):
    sandbox = ["runsc", f"--root={tmp_path}", "--network=none", "do", "env", "TMPDIR=/tmp"]
    command = [*sandbox, sys.executable, "-m", "tests.hosts.traffic"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=10 * DEADLINE_S, check=False)
    assert (result.returncode, result.stdout) == (0, "served\n"), result.stderr
