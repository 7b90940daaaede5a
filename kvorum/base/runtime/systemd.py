"""Notifies systemd of readiness and shutdown (sd_notify(3), behaviour S54)."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvorum.base.telemetry.log import Logger


def notify_ready(environ: Mapping[str, str], log: Logger) -> None:
    """Sends READY=1 to $NOTIFY_SOCKET, if set. A failure is only logged."""
    if not environ.get("NOTIFY_SOCKET"):
        return
    log.info("notifying init daemon")
    try:
        notify(environ["NOTIFY_SOCKET"], b"READY=1")
    except OSError as error:
        log.error("failed to notify systemd for readiness", error=str(error))
        return
    log.info("successfully notified init daemon")


def notify_stopping(environ: Mapping[str, str], log: Logger, needs_s: float = 0.0) -> None:
    """`needs_s` extends the unit's TimeoutStopSec, if that is shorter."""
    if environ.get("NOTIFY_SOCKET"):
        extension = b"\nEXTEND_TIMEOUT_USEC=%d" % (needs_s * 1e6) if needs_s else b""
        try:
            notify(environ["NOTIFY_SOCKET"], b"STOPPING=1" + extension)
        except OSError as error:
            log.warn("failed to notify systemd of the stop", error=str(error))


def notify_status(environ: Mapping[str, str], log: Logger, text: str) -> None:
    """Sets the line that `systemctl status` shows."""
    if environ.get("NOTIFY_SOCKET"):
        try:
            notify(environ["NOTIFY_SOCKET"], b"STATUS=" + " ".join(text.split()).encode(errors="replace")[:2000])
        except OSError as error:
            log.warn("failed to notify systemd of the status", error=str(error))


def notify(path: str, state: bytes, fds: Sequence[int] = ()) -> None:
    """Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.connect("\0" + path[1:] if path.startswith("@") else path)
        if fds:
            socket.send_fds(daemon, [state], fds)
        else:
            daemon.send(state)
