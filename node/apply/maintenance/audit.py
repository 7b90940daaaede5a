"""Logs the keys that leases and v2 TTLs delete to the audit log. Only apply knows them.

The member that proposed the request logs it: the leader, for an expiry. A replay after a restart belongs to an earlier
generation, and so is not logged again.
"""

from __future__ import annotations

from collections.abc import Collection
from time import time
from typing import Final

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.records import OK, Deletion, hex_id, key_op

KEY_BYTES: Final = 128
"""The estimated memory of a retained key. Adding up the real sizes would delay requests."""


class DeletionAudit(BackgroundJob):
    """See `DeletionObserver`. Records wait for `run_slice`, which never runs before their entry is in the WAL."""

    def __init__(self, log: AuditLog, cluster_id: int) -> None:
        self.log = log
        self._cluster = f"{cluster_id:x}"
        self._pending: list[tuple[Deletion, int]] = []

    def on_revoke(self, keyspace: str, lease_id: int, keys: Collection[bytes], revision: int, is_expiry: bool) -> None:
        method = "LeaseExpire" if is_expiry else "LeaseRevoke"
        line = {"keyspace": keyspace, "method": method, "result": OK, "cluster": self._cluster, "revision": revision}
        ops = (key_op("delete", key) for key in list(keys))  # copied now, formatted by the log's thread
        size_bytes = min(len(keys) * KEY_BYTES, shares.audit // 5)  # one huge lease must not displace the next
        self._pending.append((Deletion(time(), line | {"lease": hex_id(lease_id)}, ops), size_bytes))

    def on_v2_expiry(self, path: bytes, is_directory: bool, index: int) -> None:
        ops = [key_op("delete", path), *([key_op("delete", path + b"/", path + b"0")] if is_directory else [])]
        line = {"keyspace": "", "method": "v2.Expire", "result": OK, "revision": index}
        self._pending.append((Deletion(time(), line, ops), len(path)))

    def run_slice(self) -> None:
        for record, size_bytes in self._pending:
            self.log.add(record, size_bytes)
        self._pending.clear()

    def close(self) -> None:
        self.run_slice()
        self.log.close()
