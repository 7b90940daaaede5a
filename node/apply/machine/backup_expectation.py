"""Whether the cluster expects a continuous backup: from the backup's first report, until an operator forgets it.

A backup that runs during an upgrade must not end rollbacks, so a change is logged as a Publish without a member, which
earlier releases skip. They also ignore the row, no hash covers it, and only the status depends on it. Snapshot files
carry it to a restored cluster, which must not lose its backup unnoticed, but not to a standby.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.node.apply.mvcc.rows import META
from kvorum.node.capabilities import BACKUP_EXPECTATION
from kvorum.node.membership import Membership, Row

ROW: Final = META + b"backup-expected"

EXPECTED: Final = b"\1"
_FORGOTTEN: Final = b"\0"


class BackupExpectation:
    def __init__(self, row: bytes | None, membership: Membership) -> None:
        self._membership = membership
        self.is_expected = row == EXPECTED
        self.on_forgotten: Callable[[], None] = lambda: None

    @property
    def may_begin(self) -> bool:
        """Whether the cluster may begin to expect a backup.

        Every member must be able to store that, because no later request would notify one that has missed it.
        """
        return not self.is_expected and not self._membership.lacking(BACKUP_EXPECTATION)

    def begin(self) -> list[Row]:
        if not self.may_begin:
            return []
        self.is_expected = True
        return [(ROW, EXPECTED)]

    def forget(self) -> list[Row]:
        was_expected, self.is_expected = self.is_expected, False
        self.on_forgotten()
        return [(ROW, _FORGOTTEN)] if was_expected else []
