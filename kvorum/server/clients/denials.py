"""Reports denied connections, whose calls never reach a handler, to the log and the audit log."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.transport.acceptor import RejectionLog
from kvorum.errors import Status

if TYPE_CHECKING:
    from kvorum.server.audit.calls import Auditor


class DenialLog:
    """Both get one line per host, certificate name and reason in an interval."""

    def __init__(self, logger: Logger, now: Callable[[], float], auditor: Auditor | None) -> None:
        self._log = RejectionLog(logger, "denied a client connection", now)
        self._auditor = auditor

    def report(self, peer: Peer, status: Status) -> None:
        name = peer.common_name or peer.proxy_name
        if self._log.report(peer.address, status.message, certificate=name) and self._auditor is not None:
            self._auditor.on_denied(peer, status)
