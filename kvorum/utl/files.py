"""Files that commands read, and what they say of those that they cannot."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path
from typing import Final

from kvorum.cli.commands import CommandFailed, Invocation, reason
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.backup.page import Damaged
from kvorum.node.datadir import DataDirError, failure
from kvorum.node.raft.wal.errors import LogError
from kvorum.runtime.exit import StartFailed

_RETRY_S: Final = 0.05


def patience_s(call: Invocation) -> float:
    """How long to wait for a file that is in use; of --timeout 0 is for ever."""
    nanoseconds: int = call.given["timeout"]
    return nanoseconds / 1e9 or inf


@contextmanager
def told(call: str) -> Iterator[None]:
    """What goes wrong with files ends the command, with the reason; `call` is what was tried first."""
    try:
        yield
    except OSError as error:
        raise CommandFailed(failure(call, Path(error.filename), error) if error.filename else reason(error)) from error
    except (StartFailed, DataDirError, Damaged, LogError, ValueError) as error:
        raise CommandFailed(str(error)) from error
    except Exception as error:
        if not is_database_error(error):
            raise
        raise CommandFailed(str(error)) from error


@contextmanager
def locked(path: Path, patience_s: float, *, alone: bool = False, holder: str = "etcd") -> Iterator[int]:
    """The file, open to be read. No etcd writes to it meanwhile, and with `alone` nobody reads it either.

    Raises DataDirError if it is still in use after `patience_s`.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    until_s = time.monotonic() + patience_s
    try:
        while True:
            try:
                fcntl.flock(descriptor, (fcntl.LOCK_EX if alone else fcntl.LOCK_SH) | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= until_s:
                    raise DataDirError(f"{path} is in use: stop {holder} first, with SIGTERM") from None
                time.sleep(_RETRY_S)
        yield descriptor
    finally:
        os.close(descriptor)
