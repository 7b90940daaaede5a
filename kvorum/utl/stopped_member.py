"""Read-only access to the data directory of a stopped member, which may be on a read-only file system."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from pathlib import Path

from kvorum.node.apply.mvcc.database import Database, NewerFormat
from kvorum.node.apply.mvcc.engine import database_exists, link_files
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.datadir import DataDirError
from kvorum.utl.files import locked


def lock_stopped_member(member_dir: Path, timeout_s: float) -> AbstractContextManager[object]:
    """Keeps the member from starting. Raises DataDirError if it still runs after the timeout."""
    lock = member_dir / "lock"
    return locked(lock, timeout_s, holder="the member") if lock.exists() else nullcontext()


@contextmanager
def read_store(path: Path) -> Iterator[Database]:
    """The store at `path`. Database errors, also inside the `with` block, become DataDirError."""
    with tempfile.TemporaryDirectory(prefix="kvorum-store-") as links:
        try:
            if not database_exists(str(path)):
                raise DataDirError(f"{path} holds no kvorum store")
            link_files(str(path), links)
            with closing(Database(str(path), read_only=True, links=links)) as database:
                yield database
        except NewerFormat as error:
            raise DataDirError(f"{path}: {error}") from error
        except Exception as error:
            if not is_database_error(error):
                raise
            raise DataDirError(str(error)) from error
