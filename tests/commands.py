"""Runs kvorumctl and other commands to completion, and checks their exit status."""

import shlex
import subprocess

from loadtest.harness.replicas import tool_path
from tests.waiting import DEADLINE_S

TIMEOUTS = (f"--dial-timeout={DEADLINE_S:.0f}s", f"--command-timeout={DEADLINE_S:.0f}s")
"""Flags of kvorumctl and etcdctl, whose defaults of 2 s and 5 s can expire on a busy machine."""


def run(command, status=0, stdin="", **options):
    """Asserts that the command exits with `status` and without a traceback. Returns the CompletedProcess."""
    # The command's own timeouts expire first, because their messages name the cause.
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * DEADLINE_S, **options)
    assert result.returncode == status and "Traceback" not in result.stderr, result.stderr
    return result


def output(command, status=0, stdin=""):
    """Like `run`, but returns the standard output, or the standard error of a command that is expected to fail."""
    result = run(command, status, stdin)
    return result.stderr if status else result.stdout


def kvorumctl_command(server, line):
    return [tool_path("kvorumctl"), f"--endpoints={server.address}", *TIMEOUTS, *shlex.split(line)]
