"""When the reclaimer estimates the garbage of the v2 tree, which has no compactions."""

from unittest.mock import Mock

import pytest

from kvorum.node.apply.maintenance.reclaimer import Reclaimer
from kvorum.node.apply.mvcc.store import V2Usage
from kvorum.node.apply.mvcc.store_files import BlobUsage, TableUsage


def test_last_part_of_a_large_v2_deletion_is_counted_as_garbage():
    """The second estimate finds 60 MB, too little for a rewrite, and the last 10 MB trigger no estimate by size."""
    v2, host = V2Usage(70_000_000, 0), Mock()
    blobs = BlobUsage(files=3, size_bytes=v2.size_bytes, garbage_bytes=0)
    database = Mock(files=Mock(blob_usage=blobs, table_usage=TableUsage(size_bytes=0, rows=0, tombstones=0)))
    migration = Mock(has_rows=False, in_progress=False)
    store = Mock(v2=v2, database=database, migration=migration, compaction=Mock(finished_revision=0))
    keyspaces = Mock(default=Mock(store=store), reclaims=0, used_bytes=Mock(side_effect=lambda: v2.size_bytes))
    v2.freed_bytes = 10_000_000
    reclaimer = Reclaimer(keyspaces, Mock(corruption=""), Mock(), host, Mock())
    for size_bytes in (70_000_000, 70_000_000, 70_000_000, 10_000_000, 0):
        v2.update(size_bytes, 0)
        reclaimer.tick(0)
    assert not host.run_in_thread.called and keyspaces.used_bytes.call_count == 3
    reclaimer.tick(0)
    assert host.run_in_thread.called


@pytest.mark.parametrize(("spare_bytes", "waits"), [(99, True), (100, False)])
def test_rewrite_waits_for_a_compaction_only_if_a_copy_of_the_tables_does_not_fit(monkeypatch, spare_bytes, waits):
    monkeypatch.setattr(Reclaimer, "_has_garbage", lambda _: True)
    database, host = Mock(files=Mock(table_bytes=100, spare_bytes=lambda: spare_bytes)), Mock()
    compaction = Mock(is_idle=False, compacted_revision=5, finished_revision=-1)
    store = Mock(database=database, migration=Mock(has_rows=False, in_progress=False), compaction=compaction)
    reclaimer = Reclaimer(Mock(default=Mock(store=store)), Mock(corruption=""), Mock(), host, Mock())
    reclaimer.tick(0)
    assert host.run_in_thread.called != waits
    compaction.finished_revision, compaction.compacted_revision = 5, 9  # The next one must not prolong the wait.
    reclaimer.tick(1)
    host.run_in_thread.assert_called_once()
