"""`python -m loadtest` and its table of subcommands."""

import runpy
import sys
from pathlib import Path

import pytest

import loadtest
from loadtest.__main__ import COMMANDS, main

GENERATORS = ("byte_stream", "client_load", "fan_out", "generator", "python_calls", "stub_server")
INTERNAL = {"stack.client", "stack.row", *(f"generators.{name}" for name in GENERATORS)}
"""The child processes of other load tests."""
ALSO_RUN_AS_MODULES = ("bench", "fleet", "overload", "stack")


def test_every_entry_point_is_listed_or_internal():
    root = Path(loadtest.__file__).parent
    sources = {".".join(path.relative_to(root).with_suffix("").parts): path.read_text() for path in root.rglob("*.py")}
    programs = {name for name, source in sources.items() if "\nif __name__" in source or name.endswith("__main__")}
    assert programs == {"__main__", *INTERNAL, *(COMMANDS[name][0] for name in ALSO_RUN_AS_MODULES)}
    with_main = {name for name, source in sources.items() if "def main(" in source} - programs
    assert with_main <= {module for module, _ in COMMANDS.values()}


@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize(
    "command", [*(f"loadtest {name}" for name in COMMANDS), *(f"loadtest.{name}" for name in ALSO_RUN_AS_MODULES)]
)
def test_subcommand_resolves_and_its_help_names_the_command(monkeypatch, capsys, command):
    monkeypatch.setattr("signal.signal", lambda *_: None)  # `stack` would replace this process's SIGTERM handler
    monkeypatch.setattr(sys, "argv", [*command.split(), "--help"])
    with pytest.raises(SystemExit, match="0"):
        runpy.run_module(sys.argv[0], run_name="__main__")
    assert capsys.readouterr().out.split()[:5] == f"usage: python -m {command.replace('.', ' ')}".split()


def test_no_arguments_list_the_subcommands(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["loadtest"])
    main()
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[4:]] == sorted(COMMANDS)


def test_unknown_subcommand_exits_with_2_and_a_suggestion(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["loadtest", "neighbors"])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert "Did you mean 'neighbours'?" in capsys.readouterr().err
