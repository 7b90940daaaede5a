"""Reports each step that a member takes for --join to the log and the audit log."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config

if TYPE_CHECKING:
    from kvorum.server.audit.log import AuditLog


class StepLog:
    def __init__(self, logger: Logger, audit: AuditLog | None = None) -> None:
        self._logger = logger
        self._audit = audit

    @classmethod
    def open(cls, config: Config, logger: Logger) -> StepLog:
        if config.audit is None:
            return cls(logger)
        from kvorum.server.audit.log import open_audit_log  # loaded only with the flag

        return cls(logger, open_audit_log(config.audit, "member", config.name, logger))

    def report(self, method: str, text: str, cluster_id: int, member_id: int, peer_urls: Sequence[str]) -> None:
        """`method` names the step in the audit log, and `text` in the member's log."""
        self._logger.warn(text, cluster_id=f"{cluster_id:x}", member_id=f"{member_id:x}", peer_urls=list(peer_urls))
        if self._audit is not None:
            from kvorum.server.audit.records import OK, Deletion, hex_id

            line = {"keyspace": "", "method": method, "result": OK, "cluster": f"{cluster_id:x}"}
            self._audit.add(Deletion(time.time(), line | {"member": hex_id(member_id), "urls": list(peer_urls)}, ()), 0)

    def close(self) -> None:
        if self._audit is not None:
            self._audit.close()
