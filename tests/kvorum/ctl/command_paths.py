"""Walks kvorumctl's tree of commands."""

from kvorum.ctl.commands import ROOT


def all_command_paths(path=(ROOT,)):
    """Yields the path of every command and command group."""
    for command in path[-1].commands:
        yield (*path, command)
        yield from all_command_paths((*path, command))
