"""Notices a renewal of a long-running command's client certificate, which open connections would outlast."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from kvorum.base.wire.tls import client_context
from kvorum.base.wire.tls.der import Fields, read_fields
from kvorum.base.wire.tls.pem import leaf_in
from kvorum.ctl.settings import Tls

POLL_S: Final = 2.0
MIN_INTERVAL_S: Final = 86400.0
"""Reconnecting interrupts long calls, so a certificate that is renewed often is ignored unless its CA changes."""


async def watch_certificate(files: Tls | None, reconnect: Callable[[], None]) -> NoReturn:
    """Calls `reconnect` after a renewal. Files that are unusable, as while they are being replaced, are skipped."""
    now = asyncio.get_running_loop().time
    in_use, connected_at = _read(files), now()
    while True:
        await asyncio.sleep(POLL_S)
        current = _read(files)
        if files is None or current is None or current == in_use:
            continue
        is_due = in_use is None or current.issuer != in_use.issuer or now() - connected_at >= MIN_INTERVAL_S
        if is_due and _is_usable(files):
            in_use, connected_at = current, now()
            reconnect()


def _read(files: Tls | None) -> Fields | None:
    # A pipe, as from a shell's process substitution, cannot be read again.
    if files is None or not files.certificate or not Path(files.certificate).is_file():
        return None
    try:
        return read_fields(leaf_in(Path(files.certificate).read_bytes()))
    except OSError, ValueError:
        return None


def _is_usable(files: Tls) -> bool:
    try:
        client_context(ca=files.ca, certificate=files.certificate, key=files.key)
    except OSError:
        return False
    return True
