"""Recovery at startup, and the data directories that a member rejects."""

import contextlib
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.node.raft.wal.disk import DiskDirectory
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    TxnRequest,
)
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

ALL = RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
VALUE = bytes(100_000)


@contextlib.contextmanager
def killed_after_puts(directory: Path, puts: int, **flags: str) -> Iterator[Server]:
    server = Server(Kind.KVORUM, directory, {name.replace("_", "-"): value for name, value in flags.items()})
    try:
        server.start()
        with Api(server.address) as api:
            for number in range(puts):
                api(PutRequest(key=b"k%06d" % number, value=b"v"))
        server.kill()
        yield server
    finally:
        server.close()


def count_keys(server: Server) -> int:
    with Api(server.address) as api:
        found = api(ALL).count
        assert isinstance(found, int)
        return found


def wal_segments(server: Server) -> list[Path]:
    return sorted((server.data_dir / "member" / "wal").glob("*-*.wal"))


def startup_error(server: Server, *, is_damage: bool = True) -> str:
    """The last error of a member that does not start, with exit status 1. Damage is not retried."""
    server.launch()
    assert server.wait_exited(DEADLINE_S) == 1
    lines = server.log_path.read_text().splitlines()
    retries = 0 if is_damage else 2
    assert sum('"a member process failed; restarting all processes"' in line for line in lines) == retries
    assert ("kvorumutl verify" in lines[-1]) == is_damage
    assert "the member could not be started" in lines[-1]
    return lines[-1]


def test_missing_wal_fails_startup(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 5) as server:
        server.start()
        server.stop()  # so that the store is on disk
        shutil.rmtree(server.data_dir / "member" / "wal")
        message = startup_error(server)
        assert f"data in {server.data_dir} (WAL {server.data_dir}/member/wal): its WAL is missing" in message
        assert not list(server.data_dir.glob("member/fence-*"))


def test_missing_database_is_rebuilt_from_complete_wal(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 5) as server:
        shutil.rmtree(server.data_dir / "member" / "db")
        server.start()
        assert count_keys(server) == 5


def test_wal_of_another_member_fails_startup(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    with killed_after_puts(tmp_path / "a", 1) as first, killed_after_puts(tmp_path / "b", 1) as second:
        shutil.rmtree(first.data_dir / "member" / "wal")
        shutil.copytree(second.data_dir / "member" / "wal", first.data_dir / "member" / "wal")
        message = startup_error(first)
        assert f"the WAL {first.data_dir}/member/wal belongs to member" in message
        assert f"but the data directory {first.data_dir} belongs to member" in message


def test_torn_write_at_wal_end_is_truncated(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 20) as server:
        (segment,) = wal_segments(server)
        data = segment.read_bytes()
        end = len(data.rstrip(b"\0"))
        last_sector = (end - 1) // 512 * 512
        with WriteAheadLog.open(DiskDirectory(segment.parent)) as log:
            log.append([(log.last_term, log.last_index + 1, 0, b"x" * 2000)])
        with segment.open("r+b") as file:  # one sector of that entry never reached the disk
            file.seek(last_sector + 1024)
            file.write(bytes(512))
        server.start()
        assert '"truncated a torn write at the end of the WAL"' in server.log_path.read_text()
        assert count_keys(server) == 20


def test_corruption_in_mid_wal_fails_startup_and_reports_offset(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 200) as server:
        (segment,) = wal_segments(server)
        data = bytearray(segment.read_bytes())
        offset = len(data.rstrip(b"\0")) // 2
        data[offset] ^= 0xFF
        segment.write_bytes(data)
        message = startup_error(server)
        assert f"write-ahead log damaged: {segment.name}, offset " in message
        reported_offset = int(message.partition(", offset ")[2].partition(":")[0])
        assert offset - 200 < reported_offset <= offset
        assert segment.read_bytes() == data, "nothing was cut"


@pytest.mark.real_exec
def test_kills_during_startup_lose_no_data(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 50) as server:
        for delay_s in (0.05, 0.2, 0.3, 0.4, 0.5):
            server.launch()
            deadline = time.monotonic() + delay_s  # the moment of the kill is the point: nothing to wait for
            with contextlib.suppress(TimeoutError):
                wait_until(lambda until=deadline: time.monotonic() >= until, "the moment", delay_s + 1)  # type: ignore[misc]
            server.kill()
        server.start()
        assert count_keys(server) == 50


@pytest.mark.full
def test_repeated_wal_replay_of_100k_keys_gives_the_same_state(tmp_path: Path) -> None:
    server = Server(Kind.KVORUM, tmp_path, {"max-txn-ops": "1000"})
    try:
        server.start()
        with Api(server.address) as api:
            for start in range(0, 100_000, 1000):
                puts = [PutRequest(key=b"%06d" % number, value=b"%d" % number) for number in range(start, start + 1000)]
                api(TxnRequest(success=[RequestOp(request_put=put) for put in puts]))
            revision = api(StatusRequest()).header.revision
        for _ in range(2):
            server.kill()
            server.start()
            with Api(server.address) as api:
                assert api(ALL).count == 100_000
                assert api(StatusRequest()).header.revision == revision == 101
                assert api(RangeRequest(key=b"012345")).kvs[0].value == b"12345"
    finally:
        server.close()


def test_L26_lease_ttl_is_not_shortened_by_restart(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 0) as server:
        server.start()
        with Api(server.address) as api:
            lease = api(LeaseGrantRequest(TTL=30)).ID
            api(PutRequest(key=b"a", lease=lease))
        server.kill()
        server.start()
        with Api(server.address) as api:
            remaining = api(LeaseTimeToLiveRequest(ID=lease, keys=True))
            assert remaining.TTL >= 29
            assert list(remaining.keys) == [b"a"]


def test_wal_dir_flag_sets_wal_location(tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    with killed_after_puts(tmp_path, 5, wal_dir=str(elsewhere)) as server:
        assert list(elsewhere.glob("*.wal"))
        assert not (server.data_dir / "member" / "wal").exists()
        server.start()
        assert count_keys(server) == 5


@pytest.mark.full
def test_wal_segments_covered_by_snapshot_are_deleted(tmp_path: Path) -> None:
    """The WAL shrinks while the member serves, and the rest suffices for a restart."""
    flags = {"snapshot_count": "10", "max_wals": "1", "snapshot_catchup_entries": "5"}
    with killed_after_puts(tmp_path, 0, **flags) as server:
        server.start()
        with Api(server.address) as api:
            written = 0
            while wal_segments(server)[0].name.startswith("0000000000000000-"):
                assert written < 4000, "nothing was released after 400 MB"
                api(PutRequest(key=b"k%03d" % (written % 100), value=VALUE))
                written += 1
        server.kill()
        server.start()
        with Api(server.address) as api:
            assert api(StatusRequest()).header.revision == 1 + written
            assert api(ALL).count == min(written, 100)
        server.kill()
        shutil.rmtree(server.data_dir / "member" / "db")
        message = startup_error(server)
        assert "is at entry 0 of term 0" in message
        assert "wal begins with entry" in message


def test_database_open_error_includes_its_path(tmp_path: Path) -> None:
    with killed_after_puts(tmp_path, 1) as server:
        path = server.data_dir / "member" / "db"
        shutil.rmtree(path)
        path.write_bytes(b"a file, no directory")
        assert f"cannot open the database {path}: " in startup_error(server, is_damage=False)
