"""The table of commands."""

import pytest

from kvorum.base.cli.commands import flags_of, load_handler
from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT
from kvorum.ctl.flags import ALL_FORMATS
from tests.kvorum.ctl.command_paths import all_command_paths


@pytest.mark.parametrize(
    "path", list(all_command_paths()), ids=lambda path: " ".join(command.name for command in path[1:])
)
def test_every_command_has_a_handler_and_unique_flag_names(path):
    command = path[-1]
    assert bool(command.run) != bool(command.commands)
    if command.run:
        assert callable(load_handler(command))
    names = [flag.name for flag in flags_of(path)] + [flag.short for flag in flags_of(path) if flag.short]
    filters = ["key", "keyspace", "user"] if command.name == "audit" else []  # it connects to nothing
    assert sorted(names) == sorted([*set(names), *filters])
    assert set(command.formats) <= set(ALL_FORMATS)


@pytest.mark.parametrize("command", ["", "get", "lease grant"])
def test_help_command_and_help_flag_print_the_same_page(command, capsys):
    pages = []
    for line in (f"help {command}", f"{command} --help", f"--endpoints a -w json help {command}"):
        assert run(ROOT, line.split()) == 0
        pages.append(capsys.readouterr().out)
    assert pages[0] == pages[1] == pages[2]
    assert f"Usage: kvorumctl {command}".strip() in pages[0]


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("snapshot restore s.db --data-dir=d", 1, "use `kvorumutl snapshot restore`"),
        ("snapshot status s.db", 1, "use `kvorumutl snapshot status`"),
        ("check perf --prefix=", 128, "--prefix must not be empty"),
        ("tree -w json", 4, "json not supported as output format"),
        ("top -w json", 4, "json not supported as output format"),
    ],
)
def test_unsupported_commands_and_flags_are_rejected_before_connecting(line, status, error, capsys):
    assert run(ROOT, ["--endpoints=unix:/does/not/exist", *line.split()]) == status
    assert error in capsys.readouterr().err
