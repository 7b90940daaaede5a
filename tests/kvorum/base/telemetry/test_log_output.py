"""A log output that is not read drops lines instead of blocking, and reports them."""

import os
import pty
import select
import socket
import threading

import orjson
import pytest

from kvorum.base.telemetry import log
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

LINES = 2000


def socket_pair():
    return tuple(one.detach() for one in socket.socketpair())


@pytest.mark.parametrize("kind", ["pipe", "pipe of another user", "socket", "terminal"])
@pytest.mark.parametrize("size_bytes", [300, 10_000])
def test_blocked_log_output_drops_lines_and_reports_their_count(kind, size_bytes, monkeypatch):
    read_fd, write_fd = {"socket": socket_pair, "terminal": pty.openpty}.get(kind, os.pipe)()
    if kind == "pipe of another user":
        monkeypatch.setattr("kvorum.base.telemetry.log_output.PROC_SELF_FD", "/nonexistent")
    logger = Logger((log._OutputSink(write_fd),), Level.ERROR, LogFormat.JSON)
    writer = threading.Thread(
        target=lambda: [logger.error(f"line {number}", text="x" * size_bytes) for number in range(LINES)], daemon=True
    )
    try:
        writer.start()
        writer.join(DEADLINE_S)
        assert not writer.is_alive()
        assert os.get_blocking(write_fd), "other programs share this flag"
        received, accounted = b"", 0
        while accounted < LINES:
            assert select.select([read_fd], [], [], DEADLINE_S)[0]
            *lines, received = (received + os.read(read_fd, 1 << 20)).split(b"\n")
            for line in (orjson.loads(one) for one in lines if one.strip().endswith(b"}")):
                accounted += line["count"] if line["msg"] == "dropped log lines" else 1
        assert accounted == LINES
    finally:
        os.close(read_fd)
        writer.join(DEADLINE_S)
        os.close(write_fd)
