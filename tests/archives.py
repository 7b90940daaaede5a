"""Unpacks the fixtures that earlier releases have written."""

import os
import tarfile
from pathlib import Path

ZEROS = bytes(1 << 16)


class _Archive(tarfile.TarFile):
    def makefile(self, member: tarfile.TarInfo, path: str) -> None:
        """Leaves the zeros of a preallocated WAL unwritten, as the release did."""
        with self.extractfile(member) as source, Path(path).open("wb") as file:
            while block := source.read(len(ZEROS)):
                if ZEROS.startswith(block):
                    file.seek(len(block), os.SEEK_CUR)
                else:
                    file.write(block)
            file.truncate()


def unpack(fixture: Path, directory: Path) -> None:
    with _Archive.open(fixture) as archive:
        archive.extractall(directory)
