"""The entry points of `render` and `register`, whose modules need POSIX even to be imported."""

import sys

from kvorum.base.cli.commands import CommandFailed, Invocation


def render(invocation: Invocation) -> None:
    if sys.platform == "win32":
        raise CommandFailed("render does not run on Windows")
    from kvorum.ctl.subcommands.fleet.render import render

    render(invocation)


def register(invocation: Invocation) -> int:
    if sys.platform == "win32":
        raise CommandFailed("register does not run on Windows")
    from kvorum.ctl.subcommands.fleet.register import register

    return register(invocation)
