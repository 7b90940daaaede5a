"""The errors and interfaces that the replicator and the backup share.

Both read a *source* cluster: the replicator into a *replica*, a copy of a keyspace that rejects clients, and the backup
into an object store. They reach clusters only through `Connection`, and their process only through `Host`, so that
tests can simulate both. The type of an error tells the caller what to do: retry after `TransientError`, yield to
another process after `Fenced`, and create the replica again after `Diverged`. Nothing in this module changes or deletes
data.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from google.protobuf.message import Message

from kvorum.client.api import Method
from kvorum.client.interfaces import Timeout
from kvorum.client.retry_loop import TOOL_STEP, TemporaryFailure
from kvorum.errors import Status
from kvorum.pb.operator_pb2 import Attempt, Users
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from kvorum.tools.log import Log
from kvorum.tools.tasks import gather_or_cancel

if TYPE_CHECKING:
    from kvorum.tools.source.snapshot_file import SnapshotFile


IN_PROGRESS: Final = (Attempt.OPEN, Attempt.SEALED)
"""The phases in which an attempt at a cutover can still promote the replica, so that its source may be frozen."""

MAX_ATTEMPTS: Final = int(TOOL_STEP.max_attempts)
"""The number of times that a step with its own loop is tried before its error is raised."""
RETRY_DELAY_S: Final = TOOL_STEP.backoff.first_s
"""The pause between those tries."""


class ReplicationError(Exception):
    """A failure that the operator must resolve, and the base of all others. A failed call has a gRPC `status`."""

    def __init__(self, text: str, status: Status | None = None) -> None:
        super().__init__(text)
        self.status = status


class TransientError(ReplicationError, TemporaryFailure):
    """A failure that a retry may resolve. If the call was a write, it may have been applied."""


class Fenced(ReplicationError):
    """A write was rejected because another process has changed the copy's catalog entry since this one read it."""


class WrongRole(ReplicationError):
    """A cluster is not in the role that the command requires, so a restart of the command does not help."""


class KeyspacesUnsupported(WrongRole):
    """The server is etcd, a proxy, or a release of kvorum without named keyspaces."""


class Diverged(ReplicationError):
    """The replica cannot follow this source, and must be created again from a new snapshot."""


class Connection(Protocol):
    """A connection to one cluster. Its methods raise ReplicationError when they fail."""

    @property
    def endpoints(self) -> tuple[str, ...]: ...

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        """Makes a unary call. The cluster may receive the request more than once."""

    def watch(self, path: str, request: WatchCreateRequest, *, endpoint: str | None = None) -> AsyncGenerator[bytes]:
        """Yields the serialized responses of one watch, which ends only with an error.

        A watch at a given `endpoint` needs no leader. A large response may arrive as several, each with whole
        revisions.
        """

    def in_keyspace(self, keyspace_id: int) -> Connection:
        """Returns a connection to the operator service of a named keyspace. It shares this one's sockets."""

    def snapshot(self) -> AbstractAsyncContextManager[SnapshotFile]:
        """Downloads a new snapshot into a temporary file."""

    async def snapshot_users(self) -> Users:
        """Downloads a new snapshot, and returns its users and roles."""

    async def metric(self, name: str, endpoint: str | None = None) -> float: ...

    async def count_v2_nodes(self) -> int | None:
        """Returns the number of visible keys and directories in the root of the v2 tree, or None if v2 is disabled."""

    async def is_listening(self, endpoint: str) -> bool: ...


@dataclass(frozen=True, kw_only=True)
class Host(Log):
    """The name, clock, randomness and log of the process that runs the replicator or the backup."""

    name: str
    now_ms: Callable[[], int]
    """Returns the Unix time in milliseconds. Timeouts use the event loop's clock instead."""
    new_id: Callable[[], int]
    """Returns a random positive 63-bit number."""


async def listening_endpoints(connection: Connection, endpoints: Sequence[str]) -> list[str]:
    """Returns those of the endpoints that accept a connection."""
    results = await gather_or_cancel(*map(connection.is_listening, endpoints))
    return [endpoint for endpoint, listens in zip(endpoints, results, strict=True) if listens]
