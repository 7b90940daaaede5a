"""Starts a server from a snapshot."""

from contextlib import closing, contextmanager

from loadtest.harness.launcher import Kind, Server
from tests.kvorum.utl import commands as utl
from tests.v2 import FLAGS


@contextmanager
def restored(file, directory, *flags, kind=Kind.KVORUM):
    directory.mkdir(exist_ok=True)
    with closing(Server(kind, directory, FLAGS if kind is Kind.KVORUM else {})) as server:
        result = utl.restore(kind, file, server, *flags)
        assert result.returncode == 0, result.stderr
        server.start()
        yield server, result.stderr
