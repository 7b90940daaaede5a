"""When a store that rejects writes is reopened."""

import errno
from unittest.mock import Mock

from kvorum.node.apply.maintenance.store_health import StoreHealth
from tests.node.apply.fakes import LogCapture, run_at_once


def test_unwritable_store_is_not_reopened_until_disk_fits_failed_compaction():
    def probe_disk(size_bytes):
        if size_bytes > quota_left:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    database = Mock(unflushed_bytes=1 << 20, compaction_bytes=200 << 20)
    database.check_writable.side_effect = Exception("IO error: 000009.sst: Disk quota exceeded")
    host = Mock(probe_disk=probe_disk, run_in_thread=run_at_once, free_bytes=lambda: 1 << 40)
    health = StoreHealth(database, host, LogCapture().logger)
    for now in range(70):
        quota_left = (100 if now < 60 else 300) << 20
        health.tick(now)
        assert "000009.sst" in health.error and (now >= 60 or not host.request_restart.called)
    assert host.request_restart.called
