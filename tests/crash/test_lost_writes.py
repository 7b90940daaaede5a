"""After a failed writeback, Linux marks the unwritten pages as clean."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.crash.small_disk import SmallDisk
from tests.sim.seeds import REPOSITORY

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.root]

MAKE_DISK_SCRIPT = """set -e
cd "$1"
truncate -s 64M image
mkfs.ext4 -q -O ^has_journal image
mkdir disk
mount -o loop image disk
"""


def test_wal_rewrites_unsynced_pages_after_failed_fdatasync(tmp_path: Path) -> None:
    if shutil.which("mkfs.ext4") is None:
        pytest.skip("there is no mkfs.ext4")
    backing_disk = SmallDisk(tmp_path / "holder", 24 << 20)
    try:
        path = str(backing_disk.path)
        mounted = subprocess.run(
            backing_disk.wrap_command("sh", "-c", MAKE_DISK_SCRIPT, "sh", path), capture_output=True, text=True
        )
        if mounted.returncode:
            pytest.skip(f"a file system in a file is not permitted here: {mounted.stderr.strip()}")
        try:
            program = (
                "env",
                f"PYTHONPATH={REPOSITORY}",
                sys.executable,
                "-m",
                "tests.crash.lost_writes",
                f"{path}/disk",
                path,
            )
            run = subprocess.run(backing_disk.wrap_command(*program), capture_output=True, text=True)
        finally:
            subprocess.run(backing_disk.wrap_command("umount", f"{path}/disk"), check=True)
    finally:
        backing_disk.close()
    assert run.stdout.splitlines() == ["the sync failed", "entries up to 499", "entries up to 500"], run.stderr
