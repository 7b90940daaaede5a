"""Helpers for pseudo-terminals."""

import os
import select


def read(main: int) -> bytes:
    """Reads from the master side of a pseudo-terminal; fails after 30 s without output."""
    ready, _, _ = select.select([main], [], [], 30)
    assert ready
    return os.read(main, 65536)
