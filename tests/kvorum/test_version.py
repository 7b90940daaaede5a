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


def test_the_package_takes_its_version_from_the_source():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    assert project["tool"]["setuptools"]["dynamic"]["version"] == {"attr": "kvorum.__version__"}
    assert re.fullmatch(r"\d+\.\d+\.\d+", __version__), "members publish it in this form"


@pytest.mark.parametrize("command", ["kvorum", "kvorumctl", "kvorumutl"])
def test_the_version_flag(command):
    output = subprocess.check_output([Path(sys.executable).with_name(command), "--version"], text=True, timeout=60)
    assert f"{command} version: {__version__}\n" in output.lower()


def test_the_metrics_of_a_single_member_name_its_release_and_itself():
    with start_kvorum() as member, urlopen(f"http://{member.address}/metrics", timeout=30) as response:
        metrics = response.read().decode()
    assert f'kvorum_version{{version="{__version__}"}} 1\n' in metrics
    assert re.search(r'etcd_network_known_peers\{Local="(\w+)",Remote="\1"\} 1\n', metrics)
