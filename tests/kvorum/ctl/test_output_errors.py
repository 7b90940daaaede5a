"""Unwritable output ends a command as it ends other Unix tools, without a traceback."""

import os
import signal
import subprocess

import pytest

from tests.clients.etcdctl import environment
from tests.kvorum.ctl.side_by_side import KVORUMCTL

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ('"$@" version >/dev/full', 1, "Error: no space left on device\n"),
        ('"$@" version >&-', 0, ""),
        ('"$@" get 2>/dev/full', 128, ""),
        ('"$@" get 2>&-', 128, ""),
        ('"$@" version 2>/dev/full >/dev/full', 1, ""),
    ],
)
def test_full_or_closed_output_gives_exit_code_without_traceback(line, status, error):
    result = subprocess.run(
        ["bash", "-c", line, "-", *KVORUMCTL], capture_output=True, text=True, env=environment(), check=False
    )
    assert (result.returncode, result.stderr) == (status, error)


def test_closed_pipe_kills_the_command_with_sigpipe():
    """As with `| head`."""
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    result = subprocess.run(
        [*KVORUMCTL, "--help"], stdout=write_fd, stderr=subprocess.PIPE, env=environment(), check=False
    )
    os.close(write_fd)
    assert (result.returncode, result.stderr) == (-signal.SIGPIPE, b"")


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_output_that_fits_only_in_part_is_an_error(tmp_path, unbuffered):
    result = subprocess.run(
        ["bash", "-c", 'ulimit -f 1; "$@" --help >output', "-", *KVORUMCTL],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        env=environment() | {"PYTHONUNBUFFERED": unbuffered, "PYTHONDONTWRITEBYTECODE": "1"},
        check=False,
    )
    assert (result.returncode, result.stderr) == (1, "Error: file too large\n")
    assert (tmp_path / "output").stat().st_size == 1024
