"""The check of --stop-source before a cutover."""

import pytest

from kvorum.ctl.subcommands.replica_shell import stop_command_problem


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("kill -TERM 1234", ""),
        ("./stop; true", ""),
        ("HOST=a './stop' now", ""),
        ("for host in a b; do ssh $host true; done", ""),
        ("$HOME/stop", ""),
        ("(cd /; true)", ""),
        ("halt() { true; }; halt", ""),
        ("PATH=/opt/bin stop-etcd", ""),
        ("sytsemctl stop etcd", '"sytsemctl" does not exist'),
        ("HOST=a ./stpo", '"./stpo" does not exist'),
        ("./plain", "not executable"),
        ("true 'unclosed", "not a valid shell command"),
        (" ", "names no program"),
    ],
)
def test_stop_command_is_checked_without_running_it(tmp_path, monkeypatch, command, problem):
    monkeypatch.chdir(tmp_path)
    for name, mode in (("stop", 0o755), ("plain", 0o644)):
        (tmp_path / name).write_text("#!/bin/sh\ntouch ran\n")
        (tmp_path / name).chmod(mode)
    found = stop_command_problem(command)
    assert problem in found and bool(found) == bool(problem)
    assert not (tmp_path / "ran").exists()
