"""A client for one server with a key prefix per test, and the `differs` marker for known differences from etcd."""

import itertools
import os
from collections.abc import Callable, Sequence
from typing import Any

from kvorum import errors
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from loadtest.harness.launcher import Kind, Server
from tests.calls import OK, Api, WatchStream
from tests.differential.exceptions import EXCEPTIONS
from tests.differential.routes import ExternalProxy

_prefixes = itertools.count()


def differs[Test: Callable[..., None]](code: str) -> Callable[[Test], Test]:
    """Marks a test in which etcd behaves differently, as that entry of EXCEPTIONS says. It runs against kvorum only."""
    assert code in EXCEPTIONS, code

    def mark(test: Test) -> Test:
        test.differs = code  # type: ignore[attr-defined]  # read by the folder's conftest
        return test

    return mark


class Side(Api):
    """An Api whose keys lie under a prefix that no other test uses."""

    def __init__(self, kind: Kind, server: Server, shared: ExternalProxy | None = None) -> None:
        """`shared`: the external proxy, if other test runs use the server too."""
        super().__init__(server.address)
        self.kind = kind
        self.server = server
        self.shared = shared
        self.prefix = b"row%06d/" % next(_prefixes)

    def key(self, name: bytes | str) -> bytes:
        """The full key of `name`; an empty name stays the empty key."""
        name = name.encode() if isinstance(name, str) else name
        return self.prefix + name if name else b""

    @property
    def prefix_end(self) -> bytes:
        """The end of the range of all this test's keys."""
        return end_of_prefix(self.prefix)

    def put(self, name: bytes | str, value: bytes = b"", **fields: Any) -> PutResponse:
        return self(PutRequest(key=self.key(name), value=value, **fields))  # type: ignore[no-any-return]

    def get(self, name: bytes | str, **fields: Any) -> RangeResponse:
        return self(RangeRequest(key=self.key(name), **fields))  # type: ignore[no-any-return]

    def get_all(self, **fields: Any) -> RangeResponse:
        return self(RangeRequest(key=self.prefix, range_end=self.prefix_end, **fields))  # type: ignore[no-any-return]

    def delete(self, name: bytes | str, **fields: Any) -> DeleteRangeResponse:
        return self(DeleteRangeRequest(key=self.key(name), **fields))  # type: ignore[no-any-return]

    def grant(self, ttl_s: int = 3600, lease: int = 0) -> int:
        return self(LeaseGrantRequest(TTL=ttl_s, ID=lease)).ID  # type: ignore[no-any-return]

    def revoke_all(self) -> None:
        """Revokes every lease, so that the revision changes only with this test's own writes."""
        for lease in self(LeaseLeasesRequest()).leases:
            assert self.status(LeaseRevokeRequest(ID=lease.ID)) in (OK, errors.LEASE_NOT_FOUND)

    def unique_lease_id(self, chosen: int) -> int:
        """Makes a test's chosen lease id unique among concurrent runs, because ids are cluster-wide. The sign and the
        low 16 bits are preserved, so it never becomes an id that a test treats as unknown."""
        return chosen if self.shared is None else chosen ^ os.getpid() << 16

    def compact(self, revision: int, **fields: Any) -> CompactionResponse:
        """Compacts. Tenants may not, so at a shared proxy the request goes directly to the member."""
        request = CompactionRequest(revision=revision, **fields)
        if self.shared is not None:
            with Api(self.shared.member) as administrator:
                return administrator(request)  # type: ignore[no-any-return]
        return self(request)  # type: ignore[no-any-return]

    @property
    def revision(self) -> int:
        return self.get("any").header.revision

    def key_names(self, kvs: Sequence[KeyValue]) -> str:
        """The key names without the prefix, joined by spaces."""
        return " ".join(kv.key.removeprefix(self.prefix).decode() for kv in kvs)

    def create_watch(self, stream: WatchStream, name: bytes | str = b"", **fields: Any) -> WatchResponse:
        """Creates a watcher (of all this test's keys without a name) and returns its created reply."""
        if name:
            fields["key"] = self.key(name)
        elif "key" not in fields:
            fields |= {"key": self.prefix, "range_end": self.prefix_end}
        seen = sum(reply.created for reply in stream.replies)
        stream.send(WatchRequest(create_request=WatchCreateRequest(**fields)))
        return stream.wait(lambda replies: [reply for reply in replies if reply.created][seen:])[0]


def put_op(key: bytes, value: bytes = b"", **fields: Any) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=value, **fields))


def range_op(key: bytes, range_end: bytes = b"", **fields: Any) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=range_end, **fields))


def delete_op(key: bytes, range_end: bytes = b"", **fields: Any) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=range_end, **fields))


def txn_op(
    success: Sequence[RequestOp] = (), failure: Sequence[RequestOp] = (), compare: Sequence[Any] = ()
) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(compare=compare, success=success, failure=failure))


def wait_events(stream: WatchStream, count: int, watch_id: int = 0) -> list[Event]:
    """The first `count` events of a watcher."""

    def found(replies: list[WatchResponse]) -> list[Event]:
        seen = [event for reply in replies if reply.watch_id == watch_id for event in reply.events]
        return seen if len(seen) >= count else []

    return stream.wait(found)[:count] if count else []


def event_batches(stream: WatchStream, watch_id: int = 0) -> list[WatchResponse]:
    """The watcher's responses with events received so far."""
    return [reply for reply in stream.replies if reply.watch_id == watch_id and reply.events]


def wait_canceled(stream: WatchStream, watch_id: int = 0) -> WatchResponse:
    """Waits for the cancel response of a watcher that was created successfully."""
    return stream.wait(lambda replies: [r for r in replies if r.canceled and not r.created and r.watch_id == watch_id])[
        0
    ]
