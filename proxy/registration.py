"""Registers the proxy under --resolver-prefix and serves MemberList with the registered proxies.

Without `--resolver-prefix` a proxy lists only itself; without `--advertise-client-url` it forwards the call (PX1). A
registration is a key with a lease that is renewed while the proxy runs, re-created if lost, and revoked at shutdown
(PX25). The transport adds the operator's token, and reports login errors.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import orjson

from kvorum.base.protocol.methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, MEMBER_LIST, PUT, RANGE, WATCH
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.telemetry.log import Logger
from kvorum.base.timers import CallLater
from kvorum.base.upstream.interfaces import BasicTransport, Stream, UnaryTransport
from kvorum.base.upstream.login import is_login_error
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import ApiError
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    Member,
    MemberListResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvorum.proxy.callers import Caller, Callers
from kvorum.proxy.calls import StreamCallbacks, with_admission
from kvorum.proxy.config import DEFAULT_ADDRESS
from kvorum.server.json_api.call import JsonHead

MAX_PROXIES: Final = 10_000
RETRY_S: Final = 1.0
REVOKE_TIMEOUT_S: Final = 1.0

_ADD: Final = 0


def encode_registration(address: str, name: str) -> bytes:
    metadata = orjson.dumps({"name": name}).decode()
    return orjson.dumps({"Op": _ADD, "Addr": address, "Metadata": metadata})


def decode_registration(value: bytes) -> Member | None:
    try:
        update = orjson.loads(value)
        if not isinstance(update, dict) or update.get("Op", _ADD) != _ADD:
            return None
        address, metadata = update.get("Addr"), update.get("Metadata")
        fields = orjson.loads(metadata) if isinstance(metadata, str) and metadata else {}
    except orjson.JSONDecodeError:
        return None
    name = fields.get("name", "") if isinstance(fields, dict) else ""
    if not isinstance(address, str) or not isinstance(name, str):
        return None
    return Member(name=name, clientURLs=[address])


class MemberList:
    """MemberList with the registered proxies, or only this one. A member checks the login and supplies the header."""

    def __init__(self, address: str, name: str, registry: Registry | None, *, uses_tls: bool) -> None:
        self._scheme = "https" if uses_tls else "http"
        self._self = Member(name=name, clientURLs=[address])
        self._registry = registry

    def handler(self, upstream: UnaryTransport, callers: Callers) -> UnaryHandler:
        """The handler for the callers of one keyspace."""

        def serve(call: ServerCall, head: Any, message: bytes, caller: Caller, *_admitted: object) -> None:
            def respond(code: int, text: str, listed: MemberListResponse) -> None:
                members = (self._registry.members if self._registry is not None else []) or [self._self]
                if not code and isinstance(head, JsonHead):
                    members = self._for_http(members, head.authority, partial(_tenant_at, callers, call.peer, head))
                call.respond(code, text, MemberListResponse(header=listed.header, members=members).SerializeToString())

            upstream.call(
                MEMBER_LIST, message, parsing_callback(MemberListResponse, respond), caller.metadata, head.timeout_s
            )

        return with_admission(callers, MEMBER_LIST, serve)

    def _for_http(self, members: list[Member], authority: str, tenant_at: Callable[[str], object]) -> list[Member]:
        """HTTP clients such as Patroni replace their endpoints with these, by default. So each must be a URL that
        was configured and leads to the same tenant. Without one, the client stays at the address that it has used."""
        tenant, usable = tenant_at(authority), []
        for member in members:
            scheme, _, address = member.clientURLs[0].rpartition("://")
            if address != DEFAULT_ADDRESS and tenant_at(address.rstrip("/")) is tenant:
                usable.append(Member(name=member.name, clientURLs=[f"{scheme or self._scheme}://{address}"]))
        return usable or [Member(name=self._self.name, clientURLs=[f"{self._scheme}://{authority or DEFAULT_ADDRESS}"])]


def _tenant_at(callers: Callers, peer: Peer, head: Any, authority: str) -> object:
    """The tenant that this client would have at another address, or the error that it would get."""
    try:
        return callers.resolve(peer, head._replace(authority=authority)).tenant
    except ApiError as error:
        return error.status


class Registry:
    """A watched view of the registered proxies. It re-lists when the watch is lost: the list is small, and the cluster
    may have been restored from a backup."""

    def __init__(self, upstream: BasicTransport, prefix: bytes, *, call_later: CallLater, logger: Logger) -> None:
        """`prefix` includes the namespace and the trailing `/`."""
        self._upstream = upstream
        self._prefix = prefix
        self._call_later = call_later
        self._logger = logger
        self._members: dict[bytes, Member] = {}
        self._stream: Stream | None = None
        self._stopped = False
        self._last_error = ""
        self.on_deleted: Callable[[bytes], None] | None = None

    @property
    def members(self) -> list[Member]:
        return [self._members[key] for key in sorted(self._members)]

    def start(self) -> None:
        if self._stopped:
            return
        request = RangeRequest(key=self._prefix, range_end=end_of_prefix(self._prefix), limit=MAX_PROXIES)
        self._upstream.call(
            RANGE, request.SerializeToString(), parsing_callback(RangeResponse, self._on_read), (), RETRY_TIMEOUT_S
        )

    def stop(self) -> None:
        self._stopped = True
        self.reconnect()

    def reconnect(self) -> None:
        """Move the stream to the new active endpoint, since the old one may hang."""
        if self._stream is not None:
            self._stream.cancel()

    def _on_read(self, code: int, text: str, response: RangeResponse) -> None:
        if self._stopped:
            return
        last_error, self._last_error = self._last_error, text
        if code:
            if text != last_error and not is_login_error(text):
                self._logger.warn("cannot read the registered proxies", error=text)
            self._call_later(RETRY_S, self.start)
            return
        previous_keys = set(self._members)
        self._members = {}
        for kv in response.kvs:
            self._put(kv.key, kv.value)
        for key in sorted(previous_keys - set(self._members)):
            self._notify_deleted(key)
        self._watch(response.header.revision + 1)

    def _watch(self, start_revision: int) -> None:
        create = WatchCreateRequest(
            key=self._prefix, range_end=end_of_prefix(self._prefix), start_revision=start_revision
        )
        self._stream = self._upstream.open(WATCH, StreamCallbacks(self._on_watch, self._on_end), ())
        self._stream.send(WatchRequest(create_request=create).SerializeToString())

    def _on_watch(self, message: bytes) -> None:
        response = WatchResponse.FromString(message)
        if response.canceled:
            if self._stream is not None:
                self._stream.cancel()
            return
        for event in response.events:
            if event.type == Event.PUT:
                self._put(event.kv.key, event.kv.value)
            else:
                self._members.pop(event.kv.key, None)
                self._notify_deleted(event.kv.key)

    def _on_end(self, _code: int, _text: str, _trailers: object) -> None:
        self._stream = None
        if not self._stopped:
            self._call_later(RETRY_S, self.start)

    def _put(self, key: bytes, value: bytes) -> None:
        member = decode_registration(value)
        if member is None:
            self._logger.warn("invalid proxy registration", key=key.decode("utf-8", "backslashreplace"))
        elif key in self._members or len(self._members) < MAX_PROXIES:
            self._members[key] = member

    def _notify_deleted(self, key: bytes) -> None:
        if self.on_deleted is not None:
            self.on_deleted(key)


class Registration:
    def __init__(
        self, upstream: BasicTransport, key: bytes, value: bytes, ttl_s: int, *, call_later: CallLater, logger: Logger
    ) -> None:
        self._upstream = upstream
        self._key = key
        self._value = value
        self._ttl_s = ttl_s
        self._call_later = call_later
        self._logger = logger
        self._lease = 0
        self._attempt = 0
        self._stream: Stream | None = None
        self._is_renewing = False
        self._was_denied = False
        self._last_error = ""
        self._stopped = False

    def start(self) -> None:
        self._attempt += 1
        self._lease = 0
        done = parsing_callback(LeaseGrantResponse, partial(self._on_granted, self._attempt))
        self._upstream.call(
            LEASE_GRANT, LeaseGrantRequest(TTL=self._ttl_s).SerializeToString(), done, (), RETRY_TIMEOUT_S
        )

    def stop(self, done: Callable[[], None]) -> None:
        """Deregister. `done` is called on completion or after a short timeout."""
        self._stopped = True
        self.reconnect()
        if not self._lease:
            done()
            return
        request = LeaseRevokeRequest(ID=self._lease).SerializeToString()
        self._upstream.call(LEASE_REVOKE, request, lambda _code, _text, _message: done(), (), REVOKE_TIMEOUT_S)

    def reconnect(self) -> None:
        """Send renewals to the new active endpoint."""
        if self._stream is not None:
            self._stream.cancel()

    def on_deleted(self, key: bytes) -> None:
        """Handle the deletion of a registration, which may be this proxy's."""
        if key == self._key and self._lease and not self._stopped:
            self._put()

    def _on_granted(self, attempt: int, code: int, text: str, granted: LeaseGrantResponse) -> None:
        if self._stopped or attempt != self._attempt:
            return
        if code:
            self._fail(text)
        else:
            self._lease = granted.ID
            self._put()
            self._renew_later(attempt)

    def _put(self) -> None:
        request = PutRequest(key=self._key, value=self._value, lease=self._lease)
        done = partial(self._on_put, self._attempt)
        self._upstream.call(PUT, request.SerializeToString(), done, (), RETRY_TIMEOUT_S)

    def _on_put(self, attempt: int, code: int, text: str, _message: bytes) -> None:
        if self._stopped or attempt != self._attempt:
            return
        if code:
            self._fail(text)
        else:
            self._last_error = ""
            key = self._key.decode("utf-8", "backslashreplace")
            self._logger.info("registered session", key=key, lease_ttl=self._ttl_s)

    def _fail(self, text: str) -> None:
        if text != self._last_error and not is_login_error(text):
            self._logger.warn("failed to register", error=text)
        self._last_error = text
        self._attempt += 1
        self._call_later(RETRY_S, partial(self._retry_start, self._attempt))

    def _retry_start(self, attempt: int) -> None:
        if not self._stopped and attempt == self._attempt:
            self.start()

    def _renew_later(self, attempt: int) -> None:
        self._call_later(max(self._ttl_s / 3, 0.5), partial(self._renew, attempt))

    def _renew(self, attempt: int) -> None:
        if self._stopped or attempt != self._attempt:
            return
        if self._stream is None:
            self._stream = self._upstream.open(KEEP_ALIVE, StreamCallbacks(self._on_renewed, self._on_end), ())
        self._is_renewing = True
        self._stream.send(LeaseKeepAliveRequest(ID=self._lease).SerializeToString())

    def _on_renewed(self, message: bytes) -> None:
        response = LeaseKeepAliveResponse.FromString(message)
        if self._stopped or response.ID != self._lease:
            return
        self._is_renewing = self._was_denied = False
        if response.TTL > 0:
            self._renew_later(self._attempt)
        else:
            self._logger.warn("session expired; possible network partition or server restart")
            self.start()

    def _on_end(self, _code: int, text: str, _trailers: object) -> None:
        self._stream = None
        if self._is_renewing and not self._stopped:
            self._is_renewing = False
            # An expired token has been replaced by now, and a short lease would not survive a pause.
            was_denied, self._was_denied = self._was_denied, is_login_error(text)
            self._call_later(0 if self._was_denied and not was_denied else RETRY_S, partial(self._renew, self._attempt))
