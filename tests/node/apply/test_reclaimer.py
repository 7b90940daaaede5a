"""When the reclaimer estimates the garbage of the v2 tree, which has no compactions."""

from unittest.mock import Mock

from kvorum.node.apply.maintenance.reclaimer import Reclaimer
from kvorum.node.apply.mvcc.database import BlobUsage, TableUsage
from kvorum.node.apply.mvcc.store import V2Usage


def test_last_part_of_a_large_v2_deletion_is_counted_as_garbage():
    """The second estimate finds 60 MB, too little for a rewrite, and the last 10 MB trigger no estimate by size."""
    v2, host = V2Usage(70_000_000, 0), Mock()
    blobs = BlobUsage(files=3, size_bytes=v2.size_bytes, garbage_bytes=0)
    database = Mock(blob_usage=blobs, table_usage=TableUsage(size_bytes=0, rows=0, tombstones=0))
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
