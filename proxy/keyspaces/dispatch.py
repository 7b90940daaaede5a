"""Dispatches each call to its keyspace's backend, or holds it while the route or the revocations are unknown."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import AT_MOST_ONCE, AUTHENTICATE, CAMPAIGN, LOCK
from kvorum.base.protocol.request_kinds import is_read_only_txn
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.held_stream import HeldStream
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import StreamHandler, StreamOpen, UnaryHandler
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.rpc_pb2 import AuthenticateRequest
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.calls import resume_call
from kvorum.proxy.keyspaces.backend import Backend
from kvorum.proxy.keyspaces.connections import Connections
from kvorum.proxy.keyspaces.routes import Keyspace, Routes, new_keyspace
from kvorum.proxy.keyspaces.transport import hold_timeout_s
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.tenants.tenants import NOT_LOADED, REASSIGNED, Tenants

CONFIRM_S: Final = 0.5
"""A call for a missing keyspace waits this long, and for new polls: the keyspace may just have been created."""

REVOCATIONS_UNKNOWN: Final = Status(Code.UNAVAILABLE, "kvorum: the proxy cannot read the cluster's revocations")


class Dispatcher:
    """Provides the handlers of a worker's gRPC methods."""

    def __init__(
        self,
        config: ProxyConfig,
        connections: Connections,
        routes: Routes,
        callers: Callers,
        tenants: Tenants,
        logger: Logger,
    ) -> None:
        self._connections = connections
        self._routes = routes
        self._keyspaces = routes.keyspaces
        self._default = routes.default
        self._callers = callers
        self._tenants = tenants
        self._logger = logger
        self._loop = asyncio.get_running_loop()
        self._logged_unread: list[str] = []
        self.unidentified = new_keyspace("", lambda: None, NOT_LOADED)
        """Holds the calls of unknown clients until all catalogs have been read."""
        self.has_keyspace_tenants = False
        """Without them, every call goes to the default keyspace."""
        self.has_started = not (config.namespaces_file or config.serve_keyspaces)
        """Whether the first polls have given the tenants a cluster that serves them."""

    @property
    def unread_clusters(self) -> list[str]:
        """The clusters whose catalogs have not been read. New connections wait for them."""
        clusters = self._connections.clusters.items()
        unread = (name for name, item in clusters if not (item.has_been_read or item.has_no_catalog))
        return [] if self._tenants.is_loaded else sorted(unread)

    def retry_unidentified(self) -> None:
        """Dispatches the calls of unknown clients again, after a poll."""
        if self._tenants.is_loaded:
            self._logged_unread = []
        self.unidentified.held.release()

    def unary(self, path: str) -> UnaryHandler:
        is_write = path in AT_MOST_ONCE and path != AUTHENTICATE

        def handle(call: ServerCall, head: Head, message: bytes, held_since: float = 0) -> None:
            found = self._find(call.peer, head, is_write, message) if self.has_keyspace_tenants else self._default
            if isinstance(found, Backend):
                found.unary[path](call, head, message)
            elif isinstance(found, Status):
                call.fail(*found)
            else:
                held_since = held_since or self._loop.time()
                resume = partial(resume_call, partial(handle, held_since=held_since), call, head, message)
                self._hold(found, resume, len(message), head, held_since)

        return handle

    def stream(self, path: str) -> StreamOpen:
        is_write = path in (LOCK, CAMPAIGN)

        def open_stream(stream: ServerStream, head: Head) -> StreamHandler | None:
            found = self._find(stream.peer, head, is_write) if self.has_keyspace_tenants else self._default
            if isinstance(found, Backend):
                return found.streams[path](stream, head)
            if isinstance(found, Status):
                stream.end(*found)
                return None
            held = HeldStream(stream, head)
            retry(stream.peer, held, head, self._loop.time(), None)
            return held

        def retry(peer: Peer, held: HeldStream, head: Head, held_since: float, error: Status | None) -> None:
            found = error or self._find(peer, head, is_write)
            if isinstance(found, Keyspace):
                self._hold(found, partial(retry, peer, held, head, held_since), 0, head, held_since)
            else:
                held.release(found if isinstance(found, Status) else found.streams[path])

        return open_stream

    def _find(self, peer: Peer, head: Head, is_write: bool, message: bytes = b"") -> Backend | Status | Keyspace:
        """The backend that serves the call, its error, or the keyspace at which it waits."""
        is_loaded = self._tenants.is_loaded
        try:
            name = self._callers.resolve_or_wait(peer, head).keyspace
        except ApiError as error:
            return self.unidentified if not is_loaded and error.status in (NOT_LOADED, REASSIGNED) else error.status
        except AdmissionPending:
            if not (is_loaded or self.has_started):  # the default keyspace would reject a token of another one
                return self.unidentified
            name = ""  # its handler waits for the check
        if not (is_loaded or name) and head.path == AUTHENTICATE and self._is_unknown_login(peer, head, message):
            return self.unidentified
        keyspace = self._keyspaces.get(name) or self._routes.add(name)
        cluster = keyspace.cluster
        may_send = cluster is not None and (
            cluster.read_after == cluster.upstream.interruptions  # the common case of `may_send`, without its call
            or peer.certificate is None
            or cluster.may_send(is_write=is_write and not is_read_only_txn(head.path, message))
        )
        if not may_send and cluster is not None and cluster.read_after is not None and cluster.prober.lacks_leader:
            return errors.NO_LEADER if "true" in head.metadata.get("hasleader", ()) else keyspace
        return (may_send and keyspace.backend) or keyspace

    def _is_unknown_login(self, peer: Peer, head: Head, message: bytes) -> bool:
        """Whether a login belongs to no known tenant. It must wait for the catalogs, because a failure is final."""
        try:
            user = AuthenticateRequest.FromString(message).name
        except DecodeError:
            return False
        is_assigned = self._callers.is_assigned(peer, head)
        return not is_assigned and self._tenants.find(user, peer.common_name, head.authority) is None

    def _hold(self, keyspace: Keyspace, retry: Resume, size_bytes: int, head: Head, held_since: float) -> None:
        wait_s = hold_timeout_s(head.timeout_s)
        error = REVOCATIONS_UNKNOWN if keyspace.backend else keyspace.error
        if keyspace is self.unidentified and (unread := self.unread_clusters) and unread != self._logged_unread:
            self._logged_unread = unread
            self._logger.warn("holding new connections until the catalogs have been read", clusters=unread)
        if error.code != Code.UNAVAILABLE:
            if self._connections.is_outdated(keyspace.name, held_since):
                error = Status(Code.UNAVAILABLE, error.message)
            else:
                wait_s = min(wait_s, CONFIRM_S)
        keyspace.held.hold(retry, size_bytes, held_since + wait_s, error)
