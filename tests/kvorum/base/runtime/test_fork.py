"""What a forked child inherits from its parent, and what it does not."""

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum.base.runtime.fork import ForkedProcess

pytestmark = [pytest.mark.live, pytest.mark.slow]

LOADED = {"by": "the parent"}


def run_in_child(work: Callable[[int], None], *, inherited_fds: tuple[int, ...] = ()) -> tuple[int | None, bytes]:
    """Runs `work(pipe)` in a child, and returns its exit code and output."""
    read_fd, write_fd = os.pipe()
    child = ForkedProcess(work, (write_fd,), "copy", (write_fd, *inherited_fds))
    child.start()
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        output = pipe.read()
    child.join()
    status = child.exitcode
    child.close()
    return status, output


def test_forked_child_shares_parent_state_and_has_its_own_exit_code() -> None:
    def work(pipe: int) -> None:
        os.write(pipe, LOADED["by"].encode())
        raise SystemExit(7)

    assert run_in_child(work) == (7, b"the parent")


def test_forked_child_keeps_only_the_listed_file_descriptors(tmp_path: Path) -> None:
    inherited = os.open(tmp_path / "given", os.O_CREAT)
    other = os.open(tmp_path / "other", os.O_CREAT)

    def work(pipe: int) -> None:
        names = [link.readlink().name for link in Path("/proc/self/fd").iterdir() if link.exists()]
        os.write(pipe, b" ".join(name.encode() for name in names))

    status, output = run_in_child(work, inherited_fds=(inherited,))
    assert status == 0
    assert b"given" in output and b"other" not in output
    os.close(inherited)
    os.close(other)


def test_forked_child_starts_with_signals_blocked() -> None:
    def work(pipe: int) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        os.write(pipe, b"alive")

    assert run_in_child(work) == (0, b"alive")
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_killed_child_has_the_signal_as_negative_exit_code() -> None:
    child = ForkedProcess(lambda: os.kill(os.getpid(), signal.SIGKILL), (), "copy", ())
    child.start()
    child.join()
    assert child.exitcode == -signal.SIGKILL
    child.close()


def test_forked_child_does_not_inherit_parent_threads() -> None:
    def work(pipe: int) -> None:
        # Libraries may start threads of their own in a child: OpenTelemetry does, for tracers that other tests made.
        os.write(pipe, " ".join(thread.name for thread in threading.enumerate()).encode())

    stop = threading.Event()
    thread = threading.Thread(target=stop.wait, name="other")
    thread.start()
    try:
        status, names = run_in_child(work)
        assert status == 0 and names
        assert b"other" not in names.split()
    finally:
        stop.set()
        thread.join()
