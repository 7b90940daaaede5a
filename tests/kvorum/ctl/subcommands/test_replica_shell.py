"""The check of --stop-source before a cutover, and the abort command that it prints."""

import shlex

import pytest

from kvorum.base.cli.commands import parse_command_line
from kvorum.ctl.admin.command_line import command_line
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.copying.replica_shell import stop_command_problem

pytestmark = pytest.mark.live


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("kill -TERM 1234", ""),
        ("./stop; true", ""),
        ("HOST=a './stop' now", ""),
        ("for host in a b; do ssh $host true; done", ""),
        ("$HOME/stop", ""),
        ("2>errors true", ""),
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
def test_stop_source_command_is_validated_without_running_it(tmp_path, monkeypatch, command, problem):
    monkeypatch.chdir(tmp_path)
    for name, mode in (("stop", 0o755), ("plain", 0o644)):
        (tmp_path / name).write_text("#!/bin/sh\ntouch ran\n")
        (tmp_path / name).chmod(mode)
    found = stop_command_problem(command)
    assert problem in found and bool(found) == bool(problem)
    assert not (tmp_path / "ran").exists()


def test_printed_replica_abort_command_works_with_etcdctl_variables_set(monkeypatch):
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "new:2379")
    session = Session(parse_command_line(ROOT, ["replica", "cutover", "--source=old:2379"]))
    _, *arguments = shlex.split(command_line(session, "replica", "abort"))
    flags = Session(parse_command_line(ROOT, arguments)).flags
    assert (*flags["endpoints"], *flags["source"]) == ("new:2379", "old:2379")
