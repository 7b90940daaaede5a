"""A command that a signal has stopped ends by that signal."""

import os
import signal
import subprocess
import sys

import pytest

from kvorum.runtime.exit import exit_by_signal


def test_the_status_is_death_by_the_signal() -> None:
    program = (
        "import signal; from kvorum.runtime.exit import exit_by_signal; signal.signal(15, print); exit_by_signal(15)"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=30).returncode == -signal.SIGTERM


def test_S49_as_pid_1_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getpid", lambda: 1)
    exit_by_signal(signal.SIGTERM)
