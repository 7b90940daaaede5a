"""The help's sections and examples, and mistyped subcommands."""

import shlex

import pytest

from kvorum.base.cli.commands import parse_command_line
from kvorum.base.cli.help import examples, help_page
from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT
from kvorum.ctl.guide import EXAMPLES, SECTIONS

ETCD_GROUPS = {"lease", "endpoint", "member", "alarm", "user", "role", "auth", "snapshot", "downgrade", "check"}
OWN_GROUPS = [command for command in ROOT.commands if command.commands and command.name not in ETCD_GROUPS]


def test_help_lists_each_command_in_its_section():
    blocks = {block.splitlines()[0]: block.splitlines()[1:] for block in help_page((ROOT,)).split("\n\n")}
    for section, names in SECTIONS.items():
        assert [line.split()[0] for line in blocks[f"{section}:"]] == names.split()


def test_every_example_parses_and_appears_in_its_commands_help():
    lines = examples((ROOT,))
    assert len(lines) == len(EXAMPLES)
    for line in lines:
        invocation = parse_command_line(ROOT, shlex.split(line)[1:])
        assert invocation.flags["write-out"] in ("simple", *invocation.command.formats)
        assert f"Example:\n  {line}\n" in help_page(invocation.path)


@pytest.mark.parametrize("group", OWN_GROUPS, ids=lambda group: group.name)
def test_own_group_has_examples_and_rejects_an_unknown_subcommand(group, capsys):
    assert [child.name for child in group.commands if not examples((ROOT, group, child))] == []
    assert run(ROOT, [group.name, "frobnicate"]) == 1
    out, error = capsys.readouterr()
    assert not out and all(f"\t{child.name}\n" in error for child in group.commands)
    assert run(ROOT, [group.name]) == 0


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("tenant add shop", "keyspace"),
        ("cluster health", "status"),
        ("keyspace remove shop --yes", "delete"),
        ("backup check --from x", "verify"),
        ("--endpoints a:1 secret isue", "issue"),
    ],
)
def test_error_suggests_the_subcommand(line, suggestion, capsys):
    assert run(ROOT, line.split()) == 1
    assert f"Did you mean this?\n\t{suggestion}\n\n" in capsys.readouterr().err


@pytest.mark.parametrize("name", sorted(ETCD_GROUPS))
def test_etcdctls_group_prints_its_help_for_an_unknown_subcommand(name, capsys):
    assert run(ROOT, [name, "frobnicate"]) == 0
    assert f"Usage: kvorumctl {name} COMMAND" in capsys.readouterr().out
