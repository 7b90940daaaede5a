"""Reports to a member how old the backup's newest restorable time is, for the cluster's status.

From the first report on, the cluster expects a backup. A server that lacks the call, such as etcd, is skipped.
"""

from __future__ import annotations

from kvorum.client.operator_api import REPORT_BACKUP
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import BackupVerification, ReportBackupRequest
from kvorum.tools.source.interfaces import Connection, ReplicationError


async def report_age(
    connection: Connection,
    age_ms: int | None,
    *,
    is_unconfirmed: bool = False,
    verification: BackupVerification | None = None,
) -> None:
    """Sends the age of the newest restorable time, or None before the first snapshot. Raises ReplicationError."""
    age_ms = None if age_ms is None else max(age_ms, 0)  # the clock may have been set back
    request = ReportBackupRequest(age_ms=age_ms, is_unconfirmed=is_unconfirmed, verification=verification)
    try:
        await connection.call(REPORT_BACKUP, request)
    except ReplicationError as error:
        if error.status is None or error.status.code != Code.UNIMPLEMENTED:  # etcd and earlier releases lack the call
            raise
