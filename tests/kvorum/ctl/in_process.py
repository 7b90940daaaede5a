"""Runs kvorumctl's commands in the test's process, which is faster and lets a test respond to a prompt."""

import io
import shlex
import sys
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import NamedTuple
from unittest.mock import patch

from kvorum import Client
from kvorum.base.cli import main
from kvorum.ctl.commands import ROOT
from tests.commands import TIMEOUTS


class Result(NamedTuple):
    status: int
    out: str
    errors: str


class _Input(io.BytesIO):
    def __init__(self, respond):
        super().__init__()
        self._respond = respond

    def readline(self):
        return self._respond().encode()


@contextmanager
def _closing_clients():
    """A blocking command leaves its client to the exit of its process."""
    create = Client.__init__

    def create_and_track(client, *arguments, **options):
        create(client, *arguments, **options)
        stack.callback(client.close)

    with ExitStack() as stack, patch.object(Client, "__init__", create_and_track):
        yield


def ctl(server, line, respond=lambda: ""):
    """`respond` returns the line to type at each prompt."""
    out, errors = io.TextIOWrapper(io.BytesIO(), encoding="utf-8"), io.StringIO()
    flags = [f"--endpoints={server.address}", *TIMEOUTS]
    with (
        redirect_stdout(out),
        redirect_stderr(errors),
        patch.object(sys, "stdin", io.TextIOWrapper(_Input(respond))),
        _closing_clients(),
    ):
        status = main.run(ROOT, [*flags, *shlex.split(line)])
    out.flush()
    return Result(status, out.buffer.getvalue().decode(), errors.getvalue())
