"""Children that are copies of their parent: what they have of it, and what not."""

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

from kvorum.runtime.fork import ForkedProcess

LOADED = {"by": "the parent"}


def run(work: Callable[[int], None], *, kept: tuple[int, ...] = ()) -> tuple[int | None, bytes]:
    """Runs `work(pipe)` in a child; its exit code, and what it wrote."""
    read_fd, write_fd = os.pipe()
    child = ForkedProcess(work, (write_fd,), "copy", (write_fd, *kept))
    child.start()
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        said = pipe.read()
    child.join()
    status = child.exitcode
    child.close()
    return status, said


def test_it_has_what_its_parent_has_loaded_and_ends_with_its_own_status() -> None:
    def work(pipe: int) -> None:
        os.write(pipe, LOADED["by"].encode())
        raise SystemExit(7)

    assert run(work) == (7, b"the parent")


def test_it_keeps_the_files_that_it_is_given_and_the_standard_streams(tmp_path: Path) -> None:
    given = os.open(tmp_path / "given", os.O_CREAT)
    other = os.open(tmp_path / "other", os.O_CREAT)

    def work(pipe: int) -> None:
        names = [link.readlink().name for link in Path("/proc/self/fd").iterdir() if link.exists()]
        os.write(pipe, b" ".join(name.encode() for name in names))

    status, said = run(work, kept=(given,))
    assert status == 0
    assert b"given" in said and b"other" not in said
    os.close(given)
    os.close(other)


def test_signals_wait_until_it_has_said_how_it_takes_them() -> None:
    def work(pipe: int) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        os.write(pipe, b"alive")

    assert run(work) == (0, b"alive")
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_its_end_is_seen() -> None:
    child = ForkedProcess(lambda: os.kill(os.getpid(), signal.SIGKILL), (), "copy", ())
    child.start()
    child.join()
    assert child.exitcode == -signal.SIGKILL
    child.close()


def test_other_threads_stay_behind() -> None:
    def work(pipe: int) -> None:
        # Libraries may start threads of their own in a child: OpenTelemetry does, for tracers that other tests made.
        os.write(pipe, " ".join(thread.name for thread in threading.enumerate()).encode())

    over = threading.Event()
    thread = threading.Thread(target=over.wait, name="other")
    thread.start()
    try:
        status, names = run(work)
        assert status == 0 and names
        assert b"other" not in names.split()
    finally:
        over.set()
        thread.join()
