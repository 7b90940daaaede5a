"""A command that is stopped by a signal exits by that signal."""

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from dns.resolver import Resolver

from kvorum.base.net import srv
from kvorum.base.net.resolver import ResolveFailed
from kvorum.base.runtime.exit import exit_by_signal, is_permanent
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_missing_resolver_configuration_is_temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(srv, "Resolver", partial(Resolver, filename=str(tmp_path / "resolv.conf")))
    with pytest.raises(ResolveFailed) as failure:
        srv.srv_records("kvorum.invalid")
    assert not is_permanent(failure.value)


def test_die_by_terminates_the_process_with_the_signal() -> None:
    program = "import signal, kvorum.base.runtime.exit as exit; signal.signal(15, print); exit.exit_by_signal(15)"
    assert subprocess.run([sys.executable, "-c", program], timeout=DEADLINE_S).returncode == -signal.SIGTERM


def test_S49_die_by_returns_when_running_as_pid_1(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getpid", lambda: 1)
    exit_by_signal(signal.SIGTERM)
