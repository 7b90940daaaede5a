"""The copy of etcd's data, which `kvorum install member --from-etcd` puts into the data directory.

etcd/          The member replaces etcd, so it agrees to no cluster without that data. It is deleted after the commit.
etcd/snapshot  etcd's database, followed by an EtcdTail with the log entries that it had not applied.
etcd/summary   An EtcdCopy. It is written last.
etcd/agreed    The member has agreed to a cluster at some time, so another member may have committed one.
"""

from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.node import datadir
from kvorum.node.datadir import DataDirError
from kvorum.pb.join_pb2 import EtcdCopy

SNAPSHOT: Final = f"{datadir.ETCD_COPY}/snapshot"
SUMMARY: Final = f"{datadir.ETCD_COPY}/summary"
AGREED: Final = f"{datadir.ETCD_COPY}/agreed"


def exists(data_dir: str) -> bool:
    return Path(data_dir, datadir.ETCD_COPY).is_dir()


def read_summary(data_dir: str) -> EtcdCopy | None:
    """Returns None if the copy is incomplete, or may be outdated because etcd is no longer fenced."""
    path = Path(data_dir, SUMMARY)
    try:
        copy = EtcdCopy.FromString(path.read_bytes())
    except FileNotFoundError:
        return None
    except DecodeError:
        raise DataDirError(f"{path} is damaged: delete it, and repeat `kvorum install member --from-etcd`") from None
    return copy if Path(copy.fence).is_file() else None


def read_part(data_dir: str, offset: int, size_bytes: int) -> bytes:
    with Path(data_dir, SNAPSHOT).open("rb") as file:
        file.seek(offset)
        return file.read(size_bytes)


def note_agreement(data_dir: str) -> None:
    if exists(data_dir):
        datadir.write_durably(Path(data_dir, AGREED), b"")
