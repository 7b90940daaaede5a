"""The noisy-neighbour benchmark runs, and its tenants get no errors. Latencies are not asserted."""

import subprocess
import sys

import pytest

from loadtest.harness.launcher import server_environment

pytestmark = pytest.mark.live


@pytest.mark.full
@pytest.mark.timed  # /readyz fails for a member that stalls
def test_rows_run_without_errors_on_either_side():
    rows = ["control", "abandoned-hashes", "watched-delete", "default-flood"]
    command = [sys.executable, "-m", "loadtest", "neighbours", "--keys=10000", "--seconds=1", *rows]
    result = subprocess.run(command, env=server_environment(), capture_output=True, text=True, timeout=600, check=False)
    assert [line.split()[0] for line in result.stdout.splitlines()] == rows, result.stdout + result.stderr
