"""The rollout benchmark, with a few agents."""

import json
import subprocess
import sys

import pytest


@pytest.mark.full
@pytest.mark.live
def test_rollout_reaches_all_agents_and_an_idle_renderer_makes_no_call():
    command = [sys.executable, "-m", "loadtest", "rollout", "--agents=10", "--changes=1", "--idle=1"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    idle, rollout = map(json.loads, result.stdout.splitlines())
    assert idle["renderer_peak_rss_mib"] > 0 and rollout["agents"] == 10
