"""The entry points of `render` and `register`, which need POSIX."""

import sys

from kvorum.base.cli.commands import CommandFailed, Invocation

if sys.platform == "win32":

    def render(_invocation: Invocation) -> None:
        raise CommandFailed("render does not run on Windows")

    def register(_invocation: Invocation) -> int:
        raise CommandFailed("register does not run on Windows")

else:

    def render(invocation: Invocation) -> None:
        from kvorum.ctl.subcommands.fleet.render import render

        render(invocation)

    def register(invocation: Invocation) -> int:
        from kvorum.ctl.subcommands.fleet.register import register

        return register(invocation)
