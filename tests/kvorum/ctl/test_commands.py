"""The table of commands."""

import pytest

from kvorum.cli.commands import flags_of, load_handler, run
from kvorum.ctl.commands import ALL_FORMATS, ROOT


def every(path=(ROOT,)):
    """All commands with their groups."""
    for command in path[-1].commands:
        yield (*path, command)
        yield from every((*path, command))


@pytest.mark.parametrize("path", list(every()), ids=lambda path: " ".join(command.name for command in path[1:]))
def test_a_command_has_a_function_and_flags_that_do_not_collide(path):
    command = path[-1]
    assert bool(command.run) != bool(command.commands)
    if command.run:
        assert callable(load_handler(command))
    names = [flag.name for flag in flags_of(path)] + [flag.short for flag in flags_of(path) if flag.short]
    assert len(names) == len(set(names))
    assert set(command.formats) <= set(ALL_FORMATS)


@pytest.mark.parametrize("command", ["", "get", "lease grant"])
def test_help_has_two_names(command, capsys):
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
def test_what_is_refused_before_anybody_is_asked(line, status, error, capsys):
    assert run(ROOT, ["--endpoints=unix:/does/not/exist", *line.split()]) == status
    assert error in capsys.readouterr().err
