"""Replays a stopped etcd member's WAL onto the store imported from its database, for migration.

etcd's requests have the same semantics and errors as kvorum's, so each is applied like a native entry with the same
index, and those that etcd rejected are rejected again. Permission checks follow the etcd release that wrote the entry,
so that every acknowledged write is preserved.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from google.protobuf.message import DecodeError, Message

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.node.apply.machine.auth.etcd_authorizer import EtcdAuthorizer
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.offline import execute_entries, offline_machine
from kvorum.node.links import ops
from kvorum.node.links.frames import ENTRY_HEADER, Process
from kvorum.node.links.requests import AuthMethod, pack_batch, pack_record, pack_user
from kvorum.node.membership import Row
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb.etcd_log_pb2 import LogEntry, LoggedRequest, OldRequest
from kvorum.pb.internal_pb2 import ClusterVersion

FRAME_BYTES: Final = 1 << 20

LEASE_TTL_MIN_S: Final = 2
"""Shorter TTLs are raised to this, as on a member with default timeouts."""

_NO_INCARNATION: Final = 0
"""The incarnation of the translated requests: no client waits for their responses."""

_OPS: Final = {op.spec.etcd_field: op for op in ops.having(ops.IMPORTED)}

_NO_OP_REQUESTS: Final = frozenset(
    {
        "range",
        "authenticate",  # tokens do not survive a restart
        "auth_status",
        "auth_user_get",
        "auth_user_list",
        "auth_role_get",
        "auth_role_list",
        "cluster_version_set",  # these four concern only the source cluster
        "cluster_member_attr_set",
        "downgrade_info_set",
        "downgrade_version_test",
    }
)

_STRICT_SINCE: Final = (3, 6)
"""Earlier etcd releases check fewer permissions."""

_DEFAULT_CLUSTER_VERSION: Final = "3.0.0"
"""etcd's cluster version until the members have agreed on one."""

_VERSION: Final = re.compile(r"(\d{1,9})\.(\d{1,9})\.")

_V2_METHODS: Final = frozenset({"POST", "PUT", "DELETE", "QGET", "SYNC"})


class EtcdWalImport:
    def __init__(self, database: Database, version: str) -> None:
        """Takes exclusive use of the database until `finish`.

        `version` is etcd's cluster version at the cursor, or empty if not yet set. Raises CorruptFile.
        """
        self._machine = offline_machine(database)
        keyspace = self._machine.default
        self._store, self._users = keyspace.store, keyspace.users
        self._authorizer = EtcdAuthorizer(self._users, keyspace.lessor, keyspace.alarms)
        self._use_version_rules(version or _DEFAULT_CLUSTER_VERSION)
        keyspace.authorizer, keyspace.may_grow = self._authorizer, self._authorizer.may_grow

    def execute(self, entries: Iterable[LogEntry]) -> None:
        """Applies entries, which must follow the cursor without a gap.

        Raises CorruptFile for an invalid or unsupported entry.
        """
        parts: list[bytes] = []
        size = 0
        for entry in entries:
            logged = _decode_request(entry)
            if logged is not None and logged.HasField("cluster_version_set"):
                self._execute(parts)
                parts, size = [], 0
                self._use_version_rules(_decode_cluster_version(logged.cluster_version_set))
            data = b"" if logged is None else _translate(logged)
            parts += (ENTRY_HEADER.pack(entry.index, entry.term, EntryType.NORMAL, len(data)), data)
            size += ENTRY_HEADER.size + len(data)
            if size > FRAME_BYTES:
                self._execute(parts)
                parts, size = [], 0
        self._execute(parts)

    def _use_version_rules(self, version: str) -> None:
        match = _VERSION.match(version)
        if match is None:
            raise CorruptFile(f"{version!r} is not a valid cluster version")
        self._authorizer.is_lax = self._users.allows_empty_ranges = (int(match[1]), int(match[2])) < _STRICT_SINCE

    def _execute(self, parts: list[bytes]) -> None:
        execute_entries(self._machine, b"".join(parts))

    def finish(self, extra_rows: Iterable[Row], cursor: Cursor) -> int:
        """Writes these rows and the final cursor; returns the revision."""
        self._store.database.pending.update(extra_rows)
        self._store.commit(cursor)
        self._store.database.flush()
        return self._store.revision


def _decode_request(entry: LogEntry) -> LoggedRequest | None:
    """Returns None for an entry that does not affect the keys."""
    if entry.type or not entry.data:  # a membership change, or a new leader's empty entry
        return None
    try:
        logged = LoggedRequest.FromString(entry.data)
        if not logged.old and logged.WhichOneof("request") is not None:
            return logged
    except DecodeError:
        pass
    _check_v2_request(entry)
    return None


def _decode_cluster_version(data: bytes) -> str:
    """Decodes the cluster version. etcd's message starts like kvorum's."""
    try:
        return ClusterVersion.FromString(data).version
    except DecodeError:
        return ""


def _translate(logged: LoggedRequest) -> bytes:
    name = logged.WhichOneof("request")
    if name is None or name in _NO_OP_REQUESTS:
        return b""
    request: Message = getattr(logged, name)
    if name == "lease_grant":
        logged.lease_grant.TTL = max(logged.lease_grant.TTL, LEASE_TTL_MIN_S)
    header = logged.header
    user = pack_user(header.username, header.auth_revision, AuthMethod.CLAIM) if header.username else b""
    return pack_batch(
        Process.FRONT, 0, _NO_INCARNATION, 1, [pack_record(_OPS[name], request.SerializeToString(), user)]
    )


def _check_v2_request(entry: LogEntry) -> None:
    """etcd up to 3.5 publishes member attributes in an older format, which affects no keys."""
    try:
        if OldRequest.FromString(entry.data).method in _V2_METHODS:
            return
    except DecodeError:
        pass
    raise CorruptFile(f"WAL entry {entry.index} contains a request that this release does not support")
