"""The release has one source, and every command and member shows it."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvorum import __version__
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.real_exec]


def test_pyproject_takes_the_version_from_kvorum_version():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    assert project["tool"]["setuptools"]["dynamic"]["version"] == {"attr": "kvorum.__version__"}
    assert re.fullmatch(r"\d+\.\d+\.\d+", __version__), "members publish it in this form"


@pytest.mark.parametrize("command", ["kvorum", "kvorumctl", "kvorumutl"])
def test_version_flag_prints_the_release_in_every_command(command):
    output = subprocess.check_output(
        [Path(sys.executable).with_name(command), "--version"], text=True, timeout=DEADLINE_S
    )
    assert f"{command} version: {__version__}\n" in output.lower()


def test_member_metrics_report_release_version_and_itself_as_known_peer():
    with start_kvorum() as member, urlopen(f"http://{member.address}/metrics", timeout=DEADLINE_S) as response:
        metrics = response.read().decode()
    assert f'kvorum_version{{version="{__version__}"}} 1\n' in metrics
    assert re.search(r'etcd_network_known_peers\{Local="(\w+)",Remote="\1"\} 1\n', metrics)
