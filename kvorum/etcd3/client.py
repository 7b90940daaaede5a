"""python-etcd3's client API, implemented on `kvorum.Client`."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import IO, Any, Final, NamedTuple, Self

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.blocking.client import Client
from kvorum.client.blocking.watch import WatchReplies
from kvorum.client.exceptions import EtcdError, InvalidRequest
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S
from kvorum.client.settings import TLS
from kvorum.errors import EMPTY_KEY
from kvorum.etcd3.delivery import CallbackThread, Responses, response_of
from kvorum.etcd3.endpoints import Endpoint, GrpcOptions, tls_of
from kvorum.etcd3.events import Event, WatchResponse
from kvorum.etcd3.exceptions import WatchTimedOut, translating
from kvorum.etcd3.leases import Lease
from kvorum.etcd3.locks import Lock
from kvorum.etcd3.members import Member
from kvorum.etcd3.transactions import BaseCompare, Operation, Transactions, Txn
from kvorum.etcd3.utils import lease_to_id, prefix_range_end, response_to_event_iterator, to_bytes
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

Text = str | bytes

_ORDERS: Final = {
    None: rpc.RangeRequest.NONE,
    "ascend": rpc.RangeRequest.ASCEND,
    "descend": rpc.RangeRequest.DESCEND,
}
_TARGETS: Final = {
    None: rpc.RangeRequest.KEY,
    "key": rpc.RangeRequest.KEY,
    "version": rpc.RangeRequest.VERSION,
    "create": rpc.RangeRequest.CREATE,
    "mod": rpc.RangeRequest.MOD,
    "value": rpc.RangeRequest.VALUE,
}


class KVMetadata:
    """The metadata of a key."""

    def __init__(self, keyvalue: mvcc.KeyValue, header: rpc.ResponseHeader) -> None:
        self.key = keyvalue.key
        self.create_revision = keyvalue.create_revision
        self.mod_revision = keyvalue.mod_revision
        self.version = keyvalue.version
        self.lease_id = keyvalue.lease
        self.response_header = header


class Status(NamedTuple):
    """The status of a member."""

    version: str
    db_size: int
    leader: Member | None
    raft_index: int
    raft_term: int


class Alarm(NamedTuple):
    """A member's alarm."""

    alarm_type: int
    member_id: int


class MultiEndpointEtcd3Client:
    """A client of several members, with failover."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        timeout: float | None = None,
        user: str | None = None,
        password: str | None = None,
        failover: bool = True,
        *,
        tls: TLS | None = None,
    ) -> None:
        """`failover` is always on. `tls` overrides the endpoints' `creds`. With a user, the client logs in now."""
        self.endpoints = {endpoint.netloc: endpoint for endpoint in endpoints}
        tls = tls or tls_of(list(self.endpoints.values()))
        self.uses_secure_channel = tls is not None
        self.db = Client(
            list(self.endpoints),
            tls=tls,
            user=user,
            password=password,
            timeout=timeout if timeout is not None else DEFAULT_TIMEOUT_S,
        )
        """The underlying `kvorum.Client`, for features that this class lacks."""
        self.timeout = timeout
        self.transactions = Transactions()
        self._watches: dict[int, WatchReplies] = {}
        self._watch_ids = itertools.count()
        try:
            self.db.log_in()
        except EtcdError:
            self.close()
            with translating():
                raise

    @staticmethod
    def get_secure_creds(ca_cert: str, cert_key: str | None = None, cert_cert: str | None = None) -> TLS:
        """The `creds` of an `Endpoint`, from the paths of PEM files."""
        return TLS(ca=ca_cert, certificate=cert_cert, key=cert_key)

    def close(self) -> None:
        """Cancel all calls and close all connections."""
        self.db.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def _call[Q: Message, R: Message](self, method: Method[Q, R], request: Q) -> R:
        with translating():
            return self.db.call(method, request)

    # Keys.

    def _range(
        self,
        key: Text,
        range_end: Text | None = None,
        sort_order: str | None = None,
        sort_target: str | None = "key",
        **options: Any,
    ) -> rpc.RangeResponse:
        """`options` are fields of the API's request."""
        if sort_order not in _ORDERS:
            raise ValueError(f'unknown sort order: "{sort_order}"')
        if sort_target not in _TARGETS:
            raise ValueError('sort_target must be one of "key", "version", "create", "mod" or "value"')
        request = rpc.RangeRequest(
            key=to_bytes(key),
            range_end=to_bytes(range_end or b""),
            sort_order=_ORDERS[sort_order],
            sort_target=_TARGETS[sort_target],
            **_set_options(rpc.RangeRequest, options),
        )
        return self._call(api.RANGE, request)

    def get_response(self, key: Text, **kwargs: Any) -> rpc.RangeResponse:
        """Like `get`, but returns the raw response."""
        return self._range(key, **kwargs)

    def get(self, key: Text, **kwargs: Any) -> tuple[bytes, KVMetadata] | tuple[None, None]:
        """(value, metadata) of a key, or (None, None)."""
        reply = self.get_response(key, **kwargs)
        return (reply.kvs[-1].value, KVMetadata(reply.kvs[-1], reply.header)) if reply.kvs else (None, None)

    def get_prefix_response(self, key_prefix: Text, **kwargs: Any) -> rpc.RangeResponse:
        """Like `get_prefix`, but returns the raw response."""
        first = to_bytes(key_prefix)
        return self._range(first or b"\0", prefix_range_end(first), **kwargs)

    def get_prefix(self, key_prefix: Text, **kwargs: Any) -> Iterator[tuple[bytes, KVMetadata]]:
        """(value, metadata) of all keys with a prefix."""
        return _pairs(self.get_prefix_response(key_prefix, **kwargs))

    def get_range_response(
        self,
        range_start: Text,
        range_end: Text,
        sort_order: str | None = None,
        sort_target: str | None = "key",
        **kwargs: Any,
    ) -> rpc.RangeResponse:
        """Like `get_range`, but returns the raw response."""
        return self._range(range_start, range_end, sort_order, sort_target, **kwargs)

    def get_range(self, range_start: Text, range_end: Text, **kwargs: Any) -> Iterator[tuple[bytes, KVMetadata]]:
        """(value, metadata) of the keys in [`range_start`, `range_end`)."""
        return _pairs(self.get_range_response(range_start, range_end, **kwargs))

    def get_all_response(
        self, sort_order: str | None = None, sort_target: str | None = "key", keys_only: bool = False, **kwargs: Any
    ) -> rpc.RangeResponse:
        """Like `get_all`, but returns the raw response."""
        return self._range(b"\0", b"\0", sort_order, sort_target, keys_only=keys_only, **kwargs)

    def get_all(self, **kwargs: Any) -> Iterator[tuple[bytes, KVMetadata]]:
        """(value, metadata) of all keys."""
        return _pairs(self.get_all_response(**kwargs))

    def put(self, key: Text, value: Text, lease: object = None, prev_kv: bool = False) -> rpc.PutResponse:
        """Write a key."""
        request = rpc.PutRequest(key=to_bytes(key), value=to_bytes(value), lease=lease_to_id(lease), prev_kv=prev_kv)
        return self._call(api.PUT, request)

    def put_if_not_exists(self, key: Text, value: Text, lease: object = None) -> bool:
        """Write a key only if it does not exist. Returns whether it was written."""
        succeeded, _ = self.transaction(
            compare=[self.transactions.create(key) == 0],
            success=[self.transactions.put(key, value, lease=lease)],
        )
        return succeeded

    def replace(self, key: Text, initial_value: Text, new_value: Text) -> bool:
        """Compare and swap a key's value. Returns whether it was replaced."""
        succeeded, _ = self.transaction(
            compare=[self.transactions.value(key) == initial_value],
            success=[self.transactions.put(key, new_value)],
        )
        return succeeded

    def delete(self, key: Text, prev_kv: bool = False, return_response: bool = False) -> Any:
        """Delete a key. Returns whether it existed, or the raw response with `return_response`."""
        reply = self._call(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=to_bytes(key), prev_kv=prev_kv))
        return reply if return_response else reply.deleted >= 1

    def delete_prefix(self, prefix: Text) -> rpc.DeleteRangeResponse:
        """Delete all keys with a prefix. Raises InvalidRequest for an empty one."""
        first = to_bytes(prefix)
        if not first:
            raise InvalidRequest(EMPTY_KEY.message, EMPTY_KEY.code)
        request = rpc.DeleteRangeRequest(key=first, range_end=prefix_range_end(first))
        return self._call(api.DELETE_RANGE, request)

    def transaction(
        self,
        compare: Sequence[BaseCompare],
        success: Sequence[Operation] | None = None,
        failure: Sequence[Operation] | None = None,
    ) -> tuple[bool, list[Any]]:
        """Returns (succeeded, results). A read's result is a list of (value, metadata); others are raw responses."""
        reply = self._call(api.TXN, Txn(compare, success, failure).to_request())
        results: list[Any] = [
            [(item.value, KVMetadata(item, reply.header)) for item in part.response_range.kvs]
            if part.WhichOneof("response") == "response_range"
            else part
            for part in reply.responses
        ]
        return reply.succeeded, results

    def compact(self, revision: int, physical: bool = False) -> None:
        """Discard the history before a revision."""
        self._call(api.COMPACT, rpc.CompactionRequest(revision=revision, physical=physical))

    # Watches.

    def _watch(self, key: Text, options: Mapping[str, Any]) -> WatchReplies:
        fields = _set_options(rpc.WatchCreateRequest, options)
        if "range_end" in fields:
            fields["range_end"] = to_bytes(fields["range_end"])
        request = rpc.WatchCreateRequest(key=to_bytes(key), **fields)
        replies = self.db.watch_replies(request, progress=bool(fields.get("progress_notify")))
        with translating():
            replies.open()
        return replies

    def add_watch_callback(
        self,
        key: Text,
        callback: Callable[[Any], object],
        range_end: Text | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Sequence[int] | None = None,
        prev_kv: bool = False,
        **kwargs: Any,
    ) -> int:
        """Call `callback`, in a dedicated thread, with each `WatchResponse` or the error that ends the watch. Returns
        the ID for `cancel_watch`."""
        kwargs.update(
            range_end=range_end,
            start_revision=start_revision,
            progress_notify=progress_notify,
            filters=filters,
            prev_kv=prev_kv,
        )
        replies = self._watch(key, kwargs)
        watch_id = next(self._watch_ids)
        self._watches[watch_id] = replies
        CallbackThread(f"etcd3-watch-{watch_id}", replies, callback, partial(self._watches.pop, watch_id, None)).start()
        return watch_id

    def add_watch_prefix_callback(self, key_prefix: Text, callback: Callable[[Any], object], **kwargs: Any) -> int:
        """Like `add_watch_callback`, for a prefix."""
        return self.add_watch_callback(key_prefix, callback, **_with_prefix_end(key_prefix, kwargs))

    def cancel_watch(self, watch_id: int) -> None:
        """Cancel a callback's watch."""
        replies = self._watches.pop(watch_id, None)
        if replies is not None:
            replies.close()

    def watch_response(self, key: Text, **kwargs: Any) -> tuple[Iterator[WatchResponse], Callable[[], None]]:
        """Watch a key. Returns (response iterator, cancel function)."""
        replies = self._watch(key, kwargs)
        return Responses(replies), replies.close

    def watch(self, key: Text, **kwargs: Any) -> tuple[Iterator[Event], Callable[[], None]]:
        """Watch a key. Returns (event iterator, cancel function)."""
        responses, cancel = self.watch_response(key, **kwargs)
        return response_to_event_iterator(responses), cancel

    def watch_prefix_response(
        self, key_prefix: Text, **kwargs: Any
    ) -> tuple[Iterator[WatchResponse], Callable[[], None]]:
        """Like `watch_response`, for a prefix."""
        return self.watch_response(key_prefix, **_with_prefix_end(key_prefix, kwargs))

    def watch_prefix(self, key_prefix: Text, **kwargs: Any) -> tuple[Iterator[Event], Callable[[], None]]:
        """Like `watch`, for a prefix."""
        return self.watch(key_prefix, **_with_prefix_end(key_prefix, kwargs))

    def watch_once_response(self, key: Text, timeout: float | None = None, **kwargs: Any) -> WatchResponse:
        """The first response. Raises WatchTimedOut."""
        replies = self._watch(key, kwargs)
        try:
            with translating():
                return response_of(replies.next(timeout))
        except Exception as error:
            if isinstance(error.__cause__, TimedOut):
                raise WatchTimedOut from None
            raise
        finally:
            replies.close()

    def watch_once(self, key: Text, timeout: float | None = None, **kwargs: Any) -> Event:
        """The first event. Raises WatchTimedOut."""
        return self.watch_once_response(key, timeout=timeout, **kwargs).events[0]

    def watch_prefix_once_response(
        self, key_prefix: Text, timeout: float | None = None, **kwargs: Any
    ) -> WatchResponse:
        """Like `watch_once_response`, for a prefix."""
        return self.watch_once_response(key_prefix, timeout=timeout, **_with_prefix_end(key_prefix, kwargs))

    def watch_prefix_once(self, key_prefix: Text, timeout: float | None = None, **kwargs: Any) -> Event:
        """Like `watch_once`, for a prefix."""
        return self.watch_once(key_prefix, timeout=timeout, **_with_prefix_end(key_prefix, kwargs))

    # Leases and locks.

    def lease(self, ttl: int, lease_id: int | None = None) -> Lease:
        """Grant a lease. It is not renewed automatically."""
        reply = self._call(api.LEASE_GRANT, rpc.LeaseGrantRequest(TTL=ttl, ID=lease_id or 0))
        return Lease(reply.ID, reply.TTL, self)

    def revoke_lease(self, lease_id: int) -> None:
        """Revoke a lease."""
        self._call(api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease_id))

    def refresh_lease(self, lease_id: int) -> Iterator[rpc.LeaseKeepAliveResponse]:
        """Renew a lease once; yields one response."""
        with translating():
            yield self.db.keep_alive_once(lease_id)

    def get_lease_info(self, lease_id: int) -> rpc.LeaseTimeToLiveResponse:
        """A lease's remaining TTL and attached keys."""
        return self._call(api.TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=True))

    def lock(self, name: Text, ttl: int = 60) -> Lock:
        """A lock in python-etcd3's format; see `Lock`."""
        return Lock(name, ttl=ttl, etcd_client=self)

    # The cluster.

    def status(self) -> Status:
        """The status of the responding member."""
        with translating():
            reply = self.db.call(api.STATUS, rpc.StatusRequest())
        leader = next((member for member in self.members if member.id == reply.leader), None)
        return Status(reply.version, reply.dbSize, leader, reply.raftIndex, reply.raftTerm)

    @property
    def members(self) -> Iterator[Member]:
        """All members."""
        reply = self._call(api.MEMBER_LIST, rpc.MemberListRequest())
        return (self._member(member) for member in reply.members)

    def _member(self, member: rpc.Member) -> Member:
        return Member(member.ID, member.name, list(member.peerURLs), list(member.clientURLs), self)

    def add_member(self, urls: Sequence[str]) -> Member:
        """Add a member with these peer URLs."""
        return self._member(self._call(api.MEMBER_ADD, rpc.MemberAddRequest(peerURLs=urls)).member)

    def remove_member(self, member_id: int) -> None:
        """Remove a member from the cluster."""
        self._call(api.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=member_id))

    def update_member(self, member_id: int, peer_urls: Sequence[str]) -> None:
        """Update a member's peer URLs."""
        self._call(api.MEMBER_UPDATE, rpc.MemberUpdateRequest(ID=member_id, peerURLs=peer_urls))

    def defragment(self) -> None:
        """Defragment a member's database to reclaim disk space."""
        with translating():
            self.db.defragment(timeout=self.timeout)

    def hash(self) -> int:
        """The hash of a member's database."""
        return self._call(api.HASH, rpc.HashRequest()).hash

    def _alarms(self, action: rpc.AlarmRequest.AlarmAction, member_id: int, kind: rpc.AlarmType) -> list[Alarm]:
        request = rpc.AlarmRequest(action=action, memberID=member_id, alarm=kind)
        return [Alarm(alarm.alarm, alarm.memberID) for alarm in self._call(api.ALARM, request).alarms]

    def create_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Raise the NOSPACE alarm."""
        return self._alarms(rpc.AlarmRequest.ACTIVATE, member_id, rpc.NOSPACE)

    def list_alarms(self, member_id: int = 0, alarm_type: str = "none") -> Iterator[Alarm]:
        """The active alarms."""
        kinds = {"none": rpc.NONE, "no space": rpc.NOSPACE}
        if alarm_type not in kinds:
            raise ValueError(f"Unknown alarm type: {alarm_type}")
        return iter(self._alarms(rpc.AlarmRequest.GET, member_id, kinds[alarm_type]))

    def disarm_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Disarm the NOSPACE alarm."""
        return self._alarms(rpc.AlarmRequest.DEACTIVATE, member_id, rpc.NOSPACE)

    def snapshot(self, file_obj: IO[bytes]) -> None:
        """Write a snapshot of a member's database to an open file."""
        with translating():
            for reply in self.db.replies(api.SNAPSHOT, rpc.SnapshotRequest(), timeout=self.timeout):
                file_obj.write(reply.blob)


class Etcd3Client(MultiEndpointEtcd3Client):
    """A client of one address."""

    def __init__(
        self,
        host: str = "localhost",
        port: int = 2379,
        ca_cert: str | None = None,
        cert_key: str | None = None,
        cert_cert: str | None = None,
        timeout: float | None = None,
        user: str | None = None,
        password: str | None = None,
        grpc_options: GrpcOptions = None,
    ) -> None:
        """`grpc_options` are an `Endpoint`'s `opts`. `timeout` None means the default of `kvorum.Client`."""
        if (cert_cert is None) != (cert_key is None) or (cert_cert is not None and ca_cert is None):
            raise ValueError(
                "to use a secure channel ca_cert is required by itself, "
                "or cert_cert and cert_key must both be specified."
            )
        if (user is None) != (password is None):
            raise ValueError("if using authentication credentials both user and password must be specified.")
        creds = self.get_secure_creds(ca_cert, cert_key, cert_cert) if ca_cert is not None else None
        super().__init__([Endpoint(host, port, creds is not None, creds, opts=grpc_options)], timeout, user, password)


def client(
    host: str = "localhost",
    port: int = 2379,
    ca_cert: str | None = None,
    cert_key: str | None = None,
    cert_cert: str | None = None,
    timeout: float | None = None,
    user: str | None = None,
    password: str | None = None,
    grpc_options: GrpcOptions = None,
) -> Etcd3Client:
    """A client for a single endpoint."""
    return Etcd3Client(host, port, ca_cert, cert_key, cert_cert, timeout, user, password, grpc_options)


def _set_options[Q: Message](request: type[Q], options: Mapping[str, Any]) -> dict[str, Any]:
    """The options that are set. Raises TypeError for one that is not a request field."""
    for name in options:
        if name not in request.DESCRIPTOR.fields_by_name:
            raise TypeError(f"unexpected keyword argument {name!r}")
    return {name: value for name, value in options.items() if value is not None}


def _pairs(reply: rpc.RangeResponse) -> Iterator[tuple[bytes, KVMetadata]]:
    return ((item.value, KVMetadata(item, reply.header)) for item in reply.kvs)


def _with_prefix_end(prefix: Text, options: Mapping[str, Any]) -> dict[str, Any]:
    return {**options, "range_end": prefix_range_end(to_bytes(prefix))}
