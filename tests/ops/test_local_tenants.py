"""The commands that `make tenants` prints work."""

import itertools
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.embed.ports import Port
from tests.commands import TIMEOUTS
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.full
def test_printed_example_commands_work():
    with Port() as port:
        command = [sys.executable, "-m", "ops.local_tenants", f"--port={port.number}"]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as demo:
            try:
                guide = list(itertools.takewhile(lambda line: "Ctrl-C" not in line, demo.stdout))
                commands = [[*shlex.split(line), *TIMEOUTS] for line in guide if line.startswith("    ")]
                outputs = [
                    subprocess.check_output(printed, cwd=ROOT, text=True, timeout=DEADLINE_S) for printed in commands
                ]
            finally:
                demo.terminate()
                demo.wait(DEADLINE_S)
    assert '"Count" : 0' in outputs[1] and "alpha" in outputs[3] and outputs[4] == "greeting\nhello\n"
    assert demo.returncode == 0
