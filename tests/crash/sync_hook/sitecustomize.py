"""Loaded by a member's interpreter at its start: delays the WAL's syncs as `tests.crash.sync_delay` configures."""

import os
import time
from pathlib import Path

_CONTROL = Path(os.environ["KVORUM_SYNC_DELAY_FILE"])
_POLL_S = 0.02
_fdatasync = os.fdatasync


def fdatasync(fd: int) -> None:
    os.fstat(fd)  # The startup check passes no file, and must not be delayed.
    began = time.monotonic()
    while (left_s := began + float(_CONTROL.read_text()) - time.monotonic()) > 0:
        time.sleep(min(left_s, _POLL_S))
    _fdatasync(fd)


os.fdatasync = fdatasync
