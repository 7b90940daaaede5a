"""The `version` and `options` subcommands of kvorumctl and kvorumutl."""

import sys

from kvorum import API_VERSION, __version__
from kvorum.cli import help
from kvorum.cli.commands import Invocation


def version(call: Invocation) -> None:
    """Runs `version`."""
    level = API_VERSION.rpartition(".")[0]
    sys.stdout.write(f"{call.path[0].name} version: {__version__}\nAPI version: {level}\n")


def options(call: Invocation) -> None:
    """Runs `options`."""
    sys.stdout.write(help.options(call.path[0].flags))
