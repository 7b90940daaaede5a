"""The audit log's file: its settings, rotation and failures."""

import errno
import gzip
import os
import shutil
import stat

import pytest

from kvorum import errors
from kvorum.base.cli.flags import parse
from kvorum.base.protocol import methods
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.log_rotation import MEGABYTE, Rotation, clean_backups
from kvorum.node.__main__ import run
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.server.command import FLAGS, read_config
from kvorum.server.audit import log as log_module
from kvorum.server.audit.reader import read_entries
from kvorum.server.audit.settings import AuditSettings
from tests.kvorum.server.audit.logs import Log
from tests.node.flags.parsing import config

DROPPED, ERRORS = "kvorum_audit_log_dropped_records_total", "kvorum_audit_log_write_errors_total"


def put(log, key, outcome=b""):
    log.call(methods.PUT, rpc.PutRequest(key=str(key).encode()), outcome)


def read_keys(path):
    with path.open("rb") as file:
        return [op["key"] for _, line in read_entries(file, lambda _text: None) for op in line.get("ops", ())]


class Disk:
    """Has room for `free_bytes`."""

    def __init__(self, monkeypatch, free_bytes):
        self.free_bytes, self._write = free_bytes, os.write
        monkeypatch.setattr("kvorum.base.telemetry.log_rotation.os.write", self.write)

    def write(self, fd, data):
        if not data.lstrip().startswith(b'{"time"') and self.free_bytes:
            return self._write(fd, data)
        if not self.free_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        written = self._write(fd, data[: self.free_bytes])
        self.free_bytes -= written
        return written


def test_writers_that_share_a_rotating_file_lose_no_line_and_keep_it_private(tmp_path):
    logs = [Log(tmp_path / "audit.log", rotation=Rotation(max_size_bytes=2000)) for _ in range(3)]
    for number in range(60):
        put(logs[number % 3], number)
        logs[number % 3].log.flush()
    clean_backups(tmp_path / "audit.log", Rotation(compress=True), 0)
    files = list(tmp_path.iterdir())
    assert len(files) > 3 and {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert all(gzip.decompress(path.read_bytes()) for path in files if path.name != "audit.log")
    assert sorted(int(key) for path in files for key in read_keys(path)) == list(range(60))


def test_external_rotation_is_followed(tmp_path):
    log = Log(tmp_path / "audit.log")
    log.path.rename(tmp_path / "audit.log.1")
    put(log, "a")
    assert len(log.lines()) == 1


def test_lines_wait_while_the_disk_is_full_wherever_it_tears_them(tmp_path, monkeypatch):
    disk = Disk(monkeypatch, 1 << 30)
    reference = Log(tmp_path / "reference.log")
    put(reference, "a")
    reference.log.flush()
    size = reference.path.stat().st_size
    for free_bytes in (0, 20, size - 1, size, size + 20):
        log = Log(tmp_path / f"{free_bytes}.log")
        disk.free_bytes = free_bytes
        for key in "abc":
            put(log, key)
            log.log.flush()
        assert log.log.metrics()[ERRORS] > 0
        disk.free_bytes = 1 << 30
        log.log.flush()
        assert read_keys(log.path) == ["a", "b", "c"] and log.log.metrics()[DROPPED] == 0
        assert log.messages == ["cannot write the audit log", "the audit log is writable again"]


def test_deleted_directory_is_a_write_error_until_it_returns(tmp_path):
    log = Log(tmp_path / "logs" / "audit.log")
    shutil.rmtree(log.path.parent)
    put(log, "a")
    log.log.flush()
    assert log.log.metrics()[ERRORS] == 1
    log.path.parent.mkdir()
    assert len(log.lines()) == 1


def test_lines_beyond_the_limit_are_dropped_counted_and_marked(tmp_path, monkeypatch):
    monkeypatch.setattr(log_module, "WRITE_BYTES", 100)
    monkeypatch.setattr(shares, "audit", 5 * 2000)
    log, disk = Log(tmp_path / "audit.log"), Disk(monkeypatch, 0)
    for number in range(50):
        put(log, number)
    log.log.flush()
    disk.free_bytes = 1 << 30
    *lines, gap = log.lines()
    assert gap["method"] == "Dropped" and gap["dropped"] == log.log.metrics()[DROPPED] == 50 - len(lines) > 30


@pytest.mark.parametrize("error", [errors.PERMISSION_DENIED, errors.EMPTY_KEY])
@pytest.mark.parametrize("outcome", [b"", errors.TIMEOUT])
def test_flood_of_rejected_calls_does_not_displace_writes_while_the_disk_hangs(tmp_path, monkeypatch, error, outcome):
    monkeypatch.setattr(shares, "audit", 12_500)
    log = Log(tmp_path / "audit.log")  # nothing flushes it
    for _ in range(100):
        put(log, "rejected", error)
    put(log, "write", outcome)
    assert log.log.metrics()[DROPPED] > 80
    assert log.lines()[-2]["ops"][0]["key"] == "write"


def test_close_writes_the_queued_records(tmp_path):
    log = Log(tmp_path / "audit.log")
    log.log.start()
    put(log, "a")
    log.log._closing.set()
    log.log._thread.join()  # `close` would give up on a busy machine
    log.log.close()
    assert read_keys(log.path) == ["a"] and log.messages == []


def test_path_that_cannot_be_opened_fails_the_start(tmp_path):
    with pytest.raises(StartFailed, match=r"cannot open --audit-log-path .*: Is a directory"):
        AuditSettings(str(tmp_path)).check_writable()


def test_v2_proxy_does_not_start_with_an_audit_log(tmp_path):
    output = tmp_path / "log"
    flags = ["--proxy=on", f"--data-dir={tmp_path}/data", f"--log-outputs={output}", f"--audit-log-path={tmp_path}/a"]
    assert run(["kvorum", *flags, "--initial-cluster=a=http://127.0.0.1:1"], {}).code == 1
    assert "the v2 proxy has no audit log" in output.read_text()


def test_member_and_proxy_take_the_same_flags():
    flags = ["--audit-log-path=a.log", "--audit-log-reads", "--enable-log-rotation"]
    flags.append('--log-rotation-config-json={"maxsize": 5}')
    expected = AuditSettings("a.log", True, Rotation(5 * MEGABYTE))
    assert config(*flags).audit == read_config(parse(FLAGS, flags)).audit == expected
    assert config().audit is read_config(parse(FLAGS, [])).audit is None


def test_member_reads_the_settings_from_its_file_and_environment():
    files = {"c.yml": b"audit-log-path: a.log\naudit-log-reads: true\n"}
    environ = {"ETCD_AUDIT_LOG_PATH": "a.log", "ETCD_AUDIT_LOG_READS": "true"}
    expected = AuditSettings("a.log", True)
    assert config("--config-file=c.yml", files=files).audit == config(environ=environ).audit == expected


@pytest.mark.parametrize(
    "flags",
    [
        ["--audit-log-reads"],
        ["--enable-log-rotation"],
        ["--audit-log-path=a", "--log-rotation-config-json={}"],
        ["--audit-log-path=a", "--enable-log-rotation", "--log-rotation-config-json=["],
        ["--audit-log-path=a", "--enable-log-rotation", '--log-rotation-config-json={"size": 1}'],
    ],
)
def test_proxy_rejects_flags_that_would_have_no_effect(flags):
    with pytest.raises(StartFailed):
        read_config(parse(FLAGS, flags))
