"""A store reduced to what watch sees of it: revisions, their events, and compaction."""

from collections.abc import Iterable

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.history import HistorySteps, KeyRanges
from kvorum.node.links.events import Change, RevisionChanges
from kvorum.node.watch.large import is_large
from kvorum.node.watch.ranges import RangeIndex
from kvorum.pb.mvcc_pb2 import KeyValue


class Store:
    """Retains every revision; `history` behaves like the real store's."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = -1
        self.revisions: list[RevisionChanges] = []
        self.current: dict[bytes, KeyValue] = {}
        self.reads = 0

    def txn(self, operations: Iterable[tuple[bytes, bytes | None]]) -> RevisionChanges:
        """Puts (key, value) and deletes (key, None), one revision. Deleting an absent key is not allowed here."""
        revision = self.revision + 1
        operations = list(operations)
        before = {key: self.current[key].SerializeToString() for key, _ in operations if key in self.current}
        changes: list[Change] = []
        for key, value in operations:
            if value is None:
                del self.current[key]
                kv = KeyValue(key=key, mod_revision=revision)
            else:
                old = self.current.get(key)
                kv = KeyValue(
                    key=key,
                    value=value,
                    create_revision=old.create_revision if old else revision,
                    mod_revision=revision,
                    version=old.version + 1 if old else 1,
                )
                self.current[key] = kv
            changes.append((value is None, key, kv.SerializeToString(), before.get(key)))
        self.revision = revision
        self.revisions.append((revision, changes))
        return self.revisions[-1]

    def history(
        self,
        from_revision: int,
        /,
        *,
        max_rows: int,
        max_bytes: int,
        ranges: KeyRanges | None,
        want_prev: bool,
        oldest: int,
        want_pointers: bool = False,
    ) -> HistorySteps:
        """As `kvorum.node.apply.mvcc.history.read_history`."""
        if from_revision < oldest:
            raise ApiError(errors.COMPACTED)
        self.reads += 1
        found: list[RevisionChanges] = []
        rows = size_bytes = 0
        for revision, changes in self.revisions[max(0, from_revision - 2) :]:
            rows += len(changes)
            if is_large(changes, RangeIndex()):
                yield
            visible = revision - 1 >= oldest
            matching = [
                (is_delete, key, kv, prev if want_prev and visible else None)
                for is_delete, key, kv, prev in changes
                if ranges is None or key in ranges
            ]
            if matching:
                found.append((revision, matching))
                size_bytes += sum(len(change[2]) + len(change[3] or b"") for change in matching)
            if rows >= max_rows or size_bytes >= max_bytes:
                return found, revision
        return found, self.revision
