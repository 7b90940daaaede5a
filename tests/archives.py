"""Unpacks the fixtures that earlier releases have written."""

import tarfile
from pathlib import Path


def unpack(fixture: Path, directory: Path) -> None:
    with tarfile.open(fixture) as archive:
        filtered = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}  # Python has them since 3.11.4
        archive.extractall(directory, **filtered)
