"""Damage to real files, and I/O errors for real members."""

from pathlib import Path

import google_crc32c


class IoErrors:
    """Controls `io_errors.c` in the processes that run with `environment`."""

    def __init__(self, library: Path, control: Path) -> None:
        self._control = control
        self.environment = {"LD_PRELOAD": str(library), "KVORUM_IO_ERRORS": str(control)}

    def inject(self, operation: str, error_number: int, suffix: str) -> None:
        self._control.symlink_to(f"{operation} {error_number} {suffix}")

    def clear(self) -> None:
        self._control.unlink()


def flip_bit(path: Path, offset: int, bit: int = 0) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def largest_sst(directory: Path) -> Path:
    return max(directory.rglob("*.sst"), key=lambda path: path.stat().st_size)


def fingerprint(directory: Path) -> dict[Path, int]:
    """The checksum of every file."""
    return {path: google_crc32c.value(path.read_bytes()) for path in directory.rglob("*") if path.is_file()}
