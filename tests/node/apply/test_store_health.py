"""When a store that rejects writes is reopened."""

import errno
from unittest.mock import Mock

from kvorum.node.apply.maintenance.store_health import StoreHealth
from tests.node.apply.fakes import LogCapture, run_at_once


def test_unwritable_store_is_not_reopened_until_disk_fits_failed_compaction():
    def probe_disk(size_bytes):
        if size_bytes > quota_left:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    database = Mock(files=Mock(unflushed_bytes=1 << 20, compaction_bytes=200 << 20))
    database.check_writable.side_effect = Exception("IO error: 000009.sst: Disk quota exceeded")
    host = Mock(probe_disk=probe_disk, run_in_thread=run_at_once, free_bytes=lambda: 1 << 40)
    health = StoreHealth(database, host, LogCapture().logger)
    for now in range(70):
        quota_left = (100 if now < 60 else 300) << 20
        health.tick(now)
        assert "000009.sst" in health.error and (now >= 60 or not host.request_restart.called)
    assert host.request_restart.called


def run_on_full_disk(unflushed_mib, free_mib, seconds):
    database = Mock(files=Mock(unflushed_bytes=unflushed_mib << 20, compaction_bytes=200 << 20))
    database.check_writable.side_effect = Exception("IO error: 000009.sst: No space left on device")
    host, log = Mock(run_in_thread=run_at_once, free_bytes=lambda: free_mib << 20), LogCapture()
    health = StoreHealth(database, host, log.logger)
    for now in range(seconds):
        health.tick(now)
    return host.request_restart.called, [line for line in log.lines if "needs more disk space" in line]


def test_store_is_reopened_when_memtables_fit_but_rocksdb_would_not_resume():
    assert run_on_full_disk(unflushed_mib=16, free_mib=28, seconds=6) == (True, [])


def test_rocksdb_gets_time_to_resume_with_a_write_buffer_free():
    assert run_on_full_disk(unflushed_mib=16, free_mib=40, seconds=25) == (False, [])
    assert run_on_full_disk(unflushed_mib=16, free_mib=40, seconds=35) == (True, [])


def test_store_that_does_not_fit_logs_the_space_that_it_needs():
    is_reopened, lines = run_on_full_disk(unflushed_mib=40, free_mib=28, seconds=59)
    assert not is_reopened and len(lines) == 2 and str(44 << 20) in lines[0]
