"""A file system of a few mebibytes that a test can fill, in a mount namespace of its own."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from loadtest.harness.launcher import Kind, Server, wait_until

_MOUNT_SCRIPT = 'mount -t tmpfs -o "size=$1,mode=700" kvorum-test "$2" && echo mounted && exec cat'


class SmallDisk:
    """A tmpfs at `path`, visible only to commands run through `wrap_command`; the test reaches it at `host_path`."""

    def __init__(self, path: Path, size_bytes: int) -> None:
        assert os.geteuid() == 0, "a test that mounts a disk needs the marker `root`"
        self.path = path
        path.mkdir()
        self._holder = subprocess.Popen(
            [
                "unshare",
                "--mount",
                "--propagation=private",
                "sh",
                "-c",
                _MOUNT_SCRIPT,
                "sh",
                str(size_bytes),
                str(path),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert self._holder.stdout is not None
        if self._holder.stdout.readline() != b"mounted\n":
            _, reason = self._holder.communicate()
            pytest.skip(f"a private mount is not permitted here: {reason.decode().strip()}")
        self.host_path = Path(f"/proc/{self._holder.pid}/root{path}")

    def wrap_command(self, *command: str) -> list[str]:
        """The command line that runs a command where the disk is mounted."""
        return ["nsenter", f"--target={self._holder.pid}", "--mount", *command]

    @property
    def free_bytes(self) -> int:
        disk = os.statvfs(self.host_path)
        return disk.f_bavail * disk.f_frsize

    def fill(self, leave_bytes: int = 0) -> None:
        """Fills the disk with one file, except for `leave_bytes`."""
        with (self.host_path / "filler").open("ab") as filler:

            def is_full() -> bool:
                missing_bytes = self.free_bytes - leave_bytes
                if missing_bytes > 0:
                    with contextlib.suppress(OSError):  # the member took some at the same time
                        os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, missing_bytes)
                return self.free_bytes <= leave_bytes

            wait_until(is_full, "the disk to be full")

    def wait_until_used(self, used_bytes: int) -> None:
        """Waits for the member's background preallocation."""
        disk = os.statvfs(self.host_path)
        limit = disk.f_blocks * disk.f_frsize - used_bytes
        wait_until(lambda: self.free_bytes <= limit, f"{used_bytes} bytes to be taken")

    def free(self, size_bytes: int) -> None:
        filler = self.host_path / "filler"
        os.truncate(filler, filler.stat().st_size - size_bytes)

    def remove_filler(self) -> None:
        (self.host_path / "filler").unlink()

    def resize(self, size_bytes: int) -> None:
        subprocess.run(self.wrap_command("mount", "-o", f"remount,size={size_bytes}", str(self.path)), check=True)

    def close(self) -> None:
        self._holder.communicate()


class ServerOnSmallDisk(Server):
    """A kvorum whose data directory lies on a small disk; its log does not."""

    def __init__(self, disk: SmallDisk, directory: Path, flags: Mapping[str, str]) -> None:
        super().__init__(Kind.KVORUM, directory, {"data-dir": str(disk.path / "data"), **flags})
        self._disk = disk

    def command(self) -> list[str]:
        return self._disk.wrap_command(*super().command())

    def log_records(self, text: str) -> int:
        """How many lines of the log have this text."""
        return self.log_path.read_text(errors="replace").count(text)


@contextlib.contextmanager
def server_on_small_disk(
    directory: Path, size_bytes: int, **flags: str
) -> Iterator[tuple[SmallDisk, ServerOnSmallDisk]]:
    """A member that serves, on a disk of that size. Flags have `_` for `-`."""
    with contextlib.ExitStack() as stack:
        disk = SmallDisk(directory / "disk", size_bytes)
        stack.callback(disk.close)
        server = ServerOnSmallDisk(disk, directory, {name.replace("_", "-"): value for name, value in flags.items()})
        stack.callback(server.close)
        server.start()
        yield disk, server
