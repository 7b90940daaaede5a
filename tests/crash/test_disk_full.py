"""On a full disk no process exits: acknowledged writes stay, reads continue, and writes fail with etcd's NOSPACE error.

Once space is freed the member resumes by itself; only the alarm has to be disarmed (MA14).
"""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.errors import ApiError
from kvorum.node.raft.wal.segment import NEXT_SEGMENT_NAME, SEGMENT_BYTES
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    DefragmentRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
)
from loadtest.harness import processes
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import READY_TIMEOUT_S, Kind, Server, wait_until
from tests.calls import OK, Api
from tests.crash.small_disk import ServerOnSmallDisk, SmallDisk, server_on_small_disk
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

MIB = 1 << 20
VALUE = bytes(100_000)
RECLAIM_TIMEOUT_S = 300.0
"""Compacting 120,000 versions takes seconds of CPU, and yields to other work on a busy machine."""


def alarms(api: Api) -> list[tuple[int, int]]:
    reply = api(AlarmRequest(action=AlarmRequest.GET))
    return [(alarm.memberID, alarm.alarm) for alarm in reply.alarms]


def disarm(api: Api) -> bool:
    for member, type_ in alarms(api):
        request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member)
        request.alarm = AlarmType.Name(type_)  # type: ignore[assignment]
        api(request)
    return True


def put_until_no_space(api: Api, prefix: bytes, max_puts: int = 3000) -> list[bytes]:
    """The keys whose puts were acknowledged before one was refused with NoSpace."""
    stored: list[bytes] = []
    while len(stored) < max_puts:
        key = prefix + b"%06d" % len(stored)
        try:
            api(PutRequest(key=key, value=VALUE))
        except ApiError as error:
            assert error.status == errors.NO_SPACE
            return stored
        stored.append(key)
    raise AssertionError(f"{max_puts} puts of {len(VALUE)} bytes were not rejected")


def keys(api: Api, prefix: bytes) -> list[bytes]:
    end = end_of_prefix(prefix)
    return [kv.key for kv in api(RangeRequest(key=prefix, range_end=end, keys_only=True)).kvs]


def put_is_rejected(api: Api) -> bool:
    try:
        api(PutRequest(key=b"probe"))
    except ApiError as error:
        assert error.status == errors.NO_SPACE
        return True
    return False


class NoRestartCheck:
    """Checks that no process of the member has exited since construction."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._processes = processes.tree(server.pid)

    def check(self) -> None:
        assert processes.tree(self._server.pid) == self._processes
        assert self._server.ready_count() == 1


@pytest.fixture
def with_spare_segment(tmp_path: Path) -> Iterator[tuple[SmallDisk, ServerOnSmallDisk]]:
    """A disk with space for two WAL segments and 60 MiB."""
    with server_on_small_disk(tmp_path, 188 * MIB) as (disk, server):
        disk.wait_until_used(2 * SEGMENT_BYTES)
        yield disk, server


@pytest.mark.root
def test_full_disk_raises_nospace_alarm_and_keeps_serving_reads(
    with_spare_segment: tuple[SmallDisk, ServerOnSmallDisk],
) -> None:
    disk, server = with_spare_segment
    no_restart = NoRestartCheck(server)
    with Api(server.address) as api:
        member = api(StatusRequest()).header.member_id
        disk.fill(leave_bytes=40 * MIB)
        stored = put_until_no_space(api, b"a")
        assert len(stored) > 20
        assert alarms(api) == [(member, AlarmType.NOSPACE)]
        assert api(StatusRequest()).errors == [f"memberID:{member} alarm:NOSPACE"]
        assert keys(api, b"a") == stored, "reads go on"
        api(DeleteRangeRequest(key=stored[-1]))
        disk.remove_filler()
        assert put_is_rejected(api), "MA14: until disarmed, even with space free"
        disarm(api)
        api(PutRequest(key=b"b", value=VALUE))
        no_restart.check()
        server.restart()
    with Api(server.address) as api:
        assert keys(api, b"a") == stored[:-1]
        assert api(RangeRequest(key=b"b")).kvs[0].value == VALUE
        assert alarms(api) == []
        disk.fill()  # last: a flush that it interrupts would raise the alarm again after the disarming
        assert keys(api, b"a") == stored[:-1], "reads go on without any free space"


@pytest.mark.full
@pytest.mark.always
@pytest.mark.parametrize(
    ("size_bytes", "disk_mib"),
    [(500_000, 256), *(pytest.param(*row, marks=pytest.mark.full) for row in ((500_000, 512), (800, 300)))],
)
@pytest.mark.root
def test_documented_recovery_steps_reclaim_a_disk_filled_with_data(
    tmp_path: Path, size_bytes: int, disk_mib: int
) -> None:
    batch = max(1, min(128, 500_000 // size_bytes))

    def put(api: Api, first: int) -> bool:
        puts = [PutRequest(key=b"%07d" % number, value=bytes(size_bytes)) for number in range(first, first + batch)]
        status = api.status(TxnRequest(success=[RequestOp(request_put=request) for request in puts]))
        assert status in (OK, errors.NO_SPACE)
        return status == OK

    with server_on_small_disk(tmp_path, disk_mib * MIB) as (_disk, server), Api(server.address) as api:
        no_restart = NoRestartCheck(server)
        count = 0
        while put(api, count):
            count += batch
        for first in range(0, count, 256):
            keys_ = [b"%07d" % number for number in range(first, min(count, first + 256), 2)]
            api(TxnRequest(success=[RequestOp(request_delete_range=DeleteRangeRequest(key=key)) for key in keys_]))
        revision = api(StatusRequest()).header.revision
        api(CompactionRequest(revision=revision, physical=True), timeout_s=RECLAIM_TIMEOUT_S)
        api(DefragmentRequest(), timeout_s=RECLAIM_TIMEOUT_S)
        assert api(StatusRequest()).dbSize < (0.6 if batch == 1 else 1.3) * count * size_bytes
        disarm(api)
        assert all(put(api, first) for first in range(count, count + count // 8, batch))
        assert api(RangeRequest(key=b"0", range_end=b"%07d" % count, count_only=True)).count == count // 2
        assert alarms(api) == []
        no_restart.check()


@pytest.mark.root
def test_defragmentation_gets_the_wals_space_without_an_alarm(with_spare_segment) -> None:
    disk, server = with_spare_segment
    with Api(server.address) as api:
        for number in range(10):
            api(PutRequest(key=b"a%d" % number, value=VALUE))
        disk.fill(leave_bytes=19 * MIB)  # This is above the alarm's threshold, and below a rewrite's margin.
        api(DefragmentRequest(), timeout_s=RECLAIM_TIMEOUT_S)
        assert len(keys(api, b"a")) == 10


@pytest.mark.root
def test_defragmentation_waits_for_a_disk_that_frees_deleted_files_late(with_spare_segment) -> None:
    """An open file keeps its blocks after its deletion, as any file does for a while on XFS, Btrfs and ZFS."""
    disk, server = with_spare_segment
    (spare,) = disk.host_path.rglob(NEXT_SEGMENT_NAME)
    with Api(server.address) as api, ThreadPoolExecutor(1) as pool:
        for number in range(10):
            api(PutRequest(key=b"a%d" % number, value=VALUE))
        disk.fill(leave_bytes=19 * MIB)
        with spare.open("rb"):
            defragmented = pool.submit(api, DefragmentRequest(), timeout_s=RECLAIM_TIMEOUT_S)
            wait_until(lambda: not spare.exists(), "the WAL to delete its spare segment")
            wait([defragmented], timeout=1)
        defragmented.result()
        assert len(keys(api, b"a")) == 10


@pytest.fixture
def without_spare_segment(tmp_path: Path) -> Iterator[tuple[SmallDisk, ServerOnSmallDisk]]:
    """The WAL has nothing to give up, so a full disk stays full."""
    with server_on_small_disk(tmp_path, 120 * MIB) as (disk, server):
        wait_until(lambda: server.log_records("WAL housekeeping failed") > 0, "the preallocation to fail")
        yield disk, server


@pytest.mark.root
def test_database_resumes_after_failed_flush_once_space_is_freed(without_spare_segment) -> None:
    """RocksDB rejects every write after a failed flush, and resumes by itself within seconds once space is freed."""
    disk, server = without_spare_segment
    no_restart = NoRestartCheck(server)
    with Api(server.address) as api, ThreadPoolExecutor(1) as pool:
        for number in range(20):
            api(PutRequest(key=b"a%02d" % number, value=VALUE))
        disk.fill()
        with pytest.raises(ApiError, match="No space left on device"):
            api(DefragmentRequest())
        deleted = pool.submit(api, DeleteRangeRequest(key=b"a00"))
        wait_until(lambda: server.log_records("cannot write to the database, trying again") > 0, "a rejected write")
        # Reads go on. If the alarm's entry came first, the deletion is executed after it has found room.
        was_acknowledged = deleted.done()
        assert len(keys(api, b"a")) in ((19,) if was_acknowledged else (19, 20))
        disk.remove_filler()
        assert deleted.result(DEADLINE_S).deleted == 1
        assert len(keys(api, b"a")) == 19
        wait_until(lambda: disarm(api) and not put_is_rejected(api), "writes to be accepted again")
        no_restart.check()
        server.kill()
        server.start()
    with Api(server.address) as api:
        assert len(keys(api, b"a")) == 19


@pytest.mark.full
@pytest.mark.always
@pytest.mark.root
def test_documented_steps_work_after_failed_flush_with_less_than_a_write_buffer_free(without_spare_segment) -> None:
    disk, server = without_spare_segment
    with Api(server.address) as api:
        for number in range(100):
            api(PutRequest(key=b"a%02d" % number, value=VALUE))
        disk.fill()
        with pytest.raises(ApiError, match="No space left on device"):
            api(DefragmentRequest())
        wait_until(lambda: server.log_records("the store needs more disk space"), "the needed space to be logged")
    disk.free(28 * MIB)
    wait_until(lambda: server.ready_count() == 2, "the store to be reopened")
    with Api(server.address) as api:
        revision = api(DeleteRangeRequest(key=b"a10", range_end=b"b")).header.revision
        api(CompactionRequest(revision=revision, physical=True))
        api(DefragmentRequest())
        wait_until(lambda: disarm(api) and not put_is_rejected(api), "writes to be accepted again")
        assert len(keys(api, b"a")) == 10
    assert server.ready_count() == 2


@pytest.mark.full
@pytest.mark.always
@pytest.mark.root
def test_wal_without_space_for_next_segment_rejects_writes(tmp_path: Path) -> None:
    """The only segment holds 64 MiB. The alarm that apply proposes is rejected too, and proposed again."""
    with server_on_small_disk(tmp_path, 100 * MIB) as (disk, server):
        no_restart = NoRestartCheck(server)
        with Api(server.address) as api:
            api(PutRequest(key=b"a", value=b"1"))
            logged_bytes = 0
            for size_bytes in (1_400_000, 100_000, 5_000, 500, 50, 1):  # such requests need room in the log alone
                while (status := api.status(DeleteRangeRequest(key=b"n" * size_bytes))) == OK:
                    logged_bytes += size_bytes
                assert status == errors.NO_SPACE
            assert 60 * MIB < logged_bytes < 64 * MIB
            disk.fill()
            wait_until(lambda: server.log_records("raising the NOSPACE alarm") > 1, "the alarm to be proposed twice")
            assert api(RangeRequest(key=b"a")).kvs[0].value == b"1"
            no_restart.check()
            server.kill()
            disk.remove_filler()
            server.launch()
            wait_until(lambda: server.log_records("no disk space for the WAL") > 1, "two attempts to serve")
            disk.resize(300 * MIB)
            wait_until(server.is_ready, "the member to serve")
        with Api(server.address) as api:
            assert api(RangeRequest(key=b"a")).kvs[0].value == b"1"
            wait_until(lambda: disarm(api) and not put_is_rejected(api), "writes to be accepted")
            server.restart()
        with Api(server.address) as api:
            assert api(RangeRequest(key=b"probe")).count == 1


@pytest.mark.full
@pytest.mark.always
@pytest.mark.root
def test_leader_with_full_wal_disk_transfers_leadership(tmp_path: Path) -> None:
    """The WAL has its own disk, so no alarm is raised; the others continue, and the member catches up later."""
    with contextlib.ExitStack() as stack:
        disk = SmallDisk(tmp_path / "disk", 100 * MIB)
        stack.callback(disk.close)
        cluster = Cluster(Kind.KVORUM, tmp_path)
        stack.callback(cluster.close)
        first, second, _ = cluster.members
        first.flags["wal-dir"] = str(disk.host_path / "wal")
        cluster.start()
        if cluster.wait_for_leader() is not first:
            cluster.move_leader(first, READY_TIMEOUT_S)
        api = stack.enter_context(Api(first.address))
        logged_bytes = 0
        while api.status(DeleteRangeRequest(key=b"n" * 1_400_000)) == OK:
            logged_bytes += 1_400_000
            assert logged_bytes < 200 * MIB
        assert cluster.wait_for_leader(lambda member: member is not first)
        with Api(second.address) as others:
            others(PutRequest(key=b"a", value=b"1"))
            assert alarms(others) == []
        disk.resize(300 * MIB)
        assert api(RangeRequest(key=b"a")).kvs[0].value == b"1"
        api(PutRequest(key=b"a", value=b"2"))


@pytest.mark.root
def test_startup_on_full_disk_waits_for_free_space(with_spare_segment: tuple[SmallDisk, ServerOnSmallDisk]) -> None:
    disk, server = with_spare_segment
    with Api(server.address) as api:
        for number in range(20):
            api(PutRequest(key=b"a%02d" % number, value=VALUE))
        server.kill()
        disk.fill()
        server.launch()
        before = server.log_records("cannot open the database, trying again")
        wait_until(
            lambda: server.log_records("cannot open the database, trying again") >= before + 2, "two attempts to open"
        )
        assert not server.is_ready()
        disk.remove_filler()
        wait_until(server.is_ready, "the member to serve")
        assert server.log_records("a member process failed") == 0
    with Api(server.address) as api:
        assert len(keys(api, b"a")) == 20
        wait_until(lambda: disarm(api) and not put_is_rejected(api), "writes to be accepted")


@pytest.mark.root
def test_member_waiting_for_disk_space_exits_on_sigterm(
    with_spare_segment: tuple[SmallDisk, ServerOnSmallDisk],
) -> None:
    disk, server = with_spare_segment
    server.stop()
    disk.fill()
    server.launch()
    wait_until(lambda: server.log_records("cannot open the database, trying again") > 0, "an attempt to open")
    assert server.stop() == -15


def test_MA13_MA15_exceeded_quota_blocks_writes_until_reclaimed_and_disarmed(tmp_path: Path) -> None:
    """Requests that add no data still succeed; delete, compact and defragment reclaim space."""
    with start_kvorum({"quota-backend-bytes": str(16 * MIB)}) as server, Api(server.address) as api:
        no_restart = NoRestartCheck(server)
        stored = put_until_no_space(api, b"a", max_puts=400)
        assert 120 < len(stored) < 200
        assert [type_ for _, type_ in alarms(api)] == [AlarmType.NOSPACE]
        assert api(StatusRequest()).dbSizeQuota == 16 * MIB
        disarm(api)
        wait_until(lambda: bool(alarms(api)), "the alarm to be raised again, since nothing was freed")
        assert keys(api, b"a") == stored
        api(DeleteRangeRequest(key=b"a", range_end=b"b"))
        revision = api(StatusRequest()).header.revision
        api(CompactionRequest(revision=revision, physical=True))
        api(DefragmentRequest())
        assert api(StatusRequest()).dbSize < MIB
        assert put_is_rejected(api)
        disarm(api)
        api(PutRequest(key=b"b", value=VALUE))
        no_restart.check()
