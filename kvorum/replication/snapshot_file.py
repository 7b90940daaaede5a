"""Reads an etcd snapshot file for an online import."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from google.protobuf.message import DecodeError

from kvorum.node.backup.page import Damaged
from kvorum.node.backup.reader import BackupDatabase
from kvorum.pb.auth_pb2 import Role, User
from kvorum.pb.etcd_log_pb2 import StoredLease
from kvorum.pb.operator_pb2 import Users
from kvorum.pb.rpc_pb2 import LeaseGrantRequest
from kvorum.replication.interfaces import ReplicationError


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Turns the errors of a snapshot file into ReplicationError."""
    if not hasattr(os, "pread"):
        raise ReplicationError("reading a snapshot requires Linux or macOS")
    try:
        yield
    except OSError as error:
        raise ReplicationError(f"cannot use {name}: {error.strerror or error}") from None
    except (Damaged, DecodeError) as error:
        raise ReplicationError(f"{name} is damaged, or not an etcd snapshot: {error}") from None


class SnapshotFile:
    """Everything but the history is read at once. Use it within `reading`."""

    def __init__(self, descriptor: int) -> None:
        file = self._file = BackupDatabase(descriptor)
        if b"key" not in file.buckets:
            raise Damaged("it has no bucket of keys")
        self.size_bytes = file.size_bytes
        self.has_named_keyspaces = any(name.startswith(b"kvorum/") for name in file.buckets)
        self.has_v2_tree = b"kvorum_v2" in file.buckets
        state, marks = dict(file.rows(b"auth")), dict(file.rows(b"meta"))
        self.users = Users(
            revision=int.from_bytes(state.get(b"authRevision", b"")[:8]),
            enabled=state.get(b"authEnabled") == b"\1",
            users=[User.FromString(row) for _, row in file.rows(b"authUsers")],
            roles=[Role.FromString(row) for _, row in file.rows(b"authRoles")],
        )
        leases = (StoredLease.FromString(row) for _, row in file.rows(b"lease"))
        self.leases = [LeaseGrantRequest(ID=lease.ID, TTL=lease.TTL) for lease in leases]
        compactions = (marks[name] for name in (b"scheduledCompactRev", b"finishedCompactRev") if name in marks)
        self.compact_revision = max((int.from_bytes(mark[:8], signed=True) for mark in compactions), default=-1)

    def history(self, on_read: Callable[[int], object]) -> Iterator[tuple[bytes, bytes]]:
        """The rows in order of revision."""
        self._file.forget(on_read)
        return self._file.rows(b"key")
