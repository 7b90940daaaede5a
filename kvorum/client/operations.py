"""The operations and conditions of the client's transactions, and their protobuf messages.

db.txn(when=[missing("job/7")], then=[Put("job/7", "me")], other=[Get("job/7")])
db.txn(when=[Key("a").version > 2, Key("b").value == "x"], then=[Delete(prefix="old/")])
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol

from kvorum.client import values
from kvorum.client.requests import LeaseId, Sort, key_range_of, put_request, range_request
from kvorum.client.values import Done, Text, to_bytes
from kvorum.pb import rpc_pb2 as rpc


class Operation(Protocol):
    """An operation in a transaction."""

    def to_message(self) -> rpc.RequestOp:
        """The protobuf message."""

    def result(self, reply: rpc.ResponseOp) -> Any:
        """The operation's result, from its response."""


@dataclass(frozen=True, slots=True)
class Put:
    """Write a key, optionally attached to `lease`."""

    key: Text
    value: Text
    lease: LeaseId | None = 0
    previous: bool = False
    """Whether the result includes the previous value."""

    def to_request(self) -> rpc.PutRequest:
        """The protobuf message."""
        return put_request(self.key, self.value, self.lease, self.previous)

    def to_message(self) -> rpc.RequestOp:
        return rpc.RequestOp(request_put=self.to_request())

    def result(self, reply: rpc.ResponseOp) -> Any:
        return values.written_from_proto(reply.response_put)


@dataclass(frozen=True, slots=True)
class Get:
    """Read a key, a prefix, or the range [`start`, `end`)."""

    key: Text | None = None
    prefix: Text | None = field(default=None, kw_only=True)
    start: Text | None = field(default=None, kw_only=True)
    end: Text | None = field(default=None, kw_only=True)
    limit: int = field(default=0, kw_only=True)
    sort: Sort | None = field(default=None, kw_only=True)
    descending: bool = field(default=False, kw_only=True)
    keys_only: bool = field(default=False, kw_only=True)
    count_only: bool = field(default=False, kw_only=True)

    def to_message(self) -> rpc.RequestOp:
        return rpc.RequestOp(
            request_range=range_request(
                key_range_of(self.key, self.prefix, self.start, self.end),
                limit=self.limit,
                sort=self.sort,
                descending=self.descending,
                keys_only=self.keys_only,
                count_only=self.count_only,
            )
        )

    def result(self, reply: rpc.ResponseOp) -> Any:
        page = values.page_from_proto(reply.response_range)
        if self.key is None or self.count_only:
            return page
        return page.items[0] if page.items else None


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a key, a prefix, or the range [`start`, `end`)."""

    key: Text | None = None
    prefix: Text | None = field(default=None, kw_only=True)
    start: Text | None = field(default=None, kw_only=True)
    end: Text | None = field(default=None, kw_only=True)
    previous: bool = field(default=False, kw_only=True)
    """Whether the result includes the deleted keys."""

    def to_request(self) -> rpc.DeleteRangeRequest:
        """The protobuf message."""
        key, end = key_range_of(self.key, self.prefix, self.start, self.end)
        return rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=self.previous)

    def to_message(self) -> rpc.RequestOp:
        return rpc.RequestOp(request_delete_range=self.to_request())

    def result(self, reply: rpc.ResponseOp) -> Any:
        return values.deleted_from_proto(reply.response_delete_range)


@dataclass(frozen=True, slots=True)
class Txn:
    """A transaction, which can be nested in another."""

    when: Sequence[Condition] = ()
    then: Sequence[Operation] = ()
    other: Sequence[Operation] = ()

    def to_request(self) -> rpc.TxnRequest:
        """The protobuf message. Raises TypeError for an invalid condition or operation."""
        for condition in self.when:
            if not isinstance(condition, Condition):
                raise TypeError(
                    f"a condition must be built with Key, missing or exists, not {type(condition).__name__}"
                )
        for operation in (*self.then, *self.other):
            if not hasattr(operation, "to_message"):
                raise TypeError(f"an operation must be Put, Get, Delete or Txn, not {type(operation).__name__}")
        return rpc.TxnRequest(
            compare=[condition.to_message() for condition in self.when],
            success=[operation.to_message() for operation in self.then],
            failure=[operation.to_message() for operation in self.other],
        )

    def to_message(self) -> rpc.RequestOp:
        return rpc.RequestOp(request_txn=self.to_request())

    def result(self, reply: rpc.ResponseOp) -> Any:
        return self.done(reply.response_txn, reply.response_txn.header.revision)

    def done(self, reply: rpc.TxnResponse, revision: int) -> Done:
        """The results by position."""
        branch = self.then if reply.succeeded else self.other
        results = [operation.result(part) for operation, part in zip(branch, reply.responses, strict=True)]
        return Done(reply.succeeded, revision, tuple(results))


class _ServerEvaluated:
    __slots__ = ()

    def __bool__(self) -> bool:
        raise TypeError(
            "a condition has no truth value, because only the server evaluates it: pass it to txn(when=[...]), with "
            "commas instead of `and`. To test a lock or an election, use `locked` or check(); to test a key, get()"
        )


@dataclass(frozen=True, slots=True)
class Condition(_ServerEvaluated):
    """A comparison that guards a transaction. For a range, every key must satisfy it. It has no truth value: `if`,
    `and`, `or` and `not` raise TypeError."""

    where: tuple[bytes, bytes]
    target: Literal["version", "create_revision", "mod_revision", "value", "lease"]
    result: rpc.Compare.CompareResult
    wanted: int | bytes

    def to_message(self) -> rpc.Compare:
        """The protobuf message."""
        message = rpc.Compare(result=self.result, target=_TARGETS[self.target], key=self.where[0])
        if self.where[1]:
            message.range_end = self.where[1]
        setattr(message, self.target, self.wanted)
        return message


_TARGETS: Final = {
    "version": rpc.Compare.VERSION,
    "create_revision": rpc.Compare.CREATE,
    "mod_revision": rpc.Compare.MOD,
    "value": rpc.Compare.VALUE,
    "lease": rpc.Compare.LEASE,
}


class _Number(_ServerEvaluated):
    """A numeric field of a key, for comparisons."""

    __slots__ = ("_range", "_target")

    def __init__(
        self,
        key_range: tuple[bytes, bytes],
        target: Literal["version", "create_revision", "mod_revision", "lease"],
    ) -> None:
        self._range = key_range
        self._target = target

    def __eq__(self, other: int) -> Condition:  # type: ignore[override]
        return Condition(self._range, self._target, rpc.Compare.EQUAL, other)

    def __ne__(self, other: int) -> Condition:  # type: ignore[override]
        return Condition(self._range, self._target, rpc.Compare.NOT_EQUAL, other)

    def __gt__(self, other: int) -> Condition:
        return Condition(self._range, self._target, rpc.Compare.GREATER, other)

    def __lt__(self, other: int) -> Condition:
        return Condition(self._range, self._target, rpc.Compare.LESS, other)

    __hash__ = None  # type: ignore[assignment]


class _Value(_ServerEvaluated):
    """The value of a key, for comparisons. They all fail for a missing key."""

    __slots__ = ("_range",)

    def __init__(self, key_range: tuple[bytes, bytes]) -> None:
        self._range = key_range

    def __eq__(self, other: Text) -> Condition:  # type: ignore[override]
        return Condition(self._range, "value", rpc.Compare.EQUAL, to_bytes(other))

    def __ne__(self, other: Text) -> Condition:  # type: ignore[override]
        return Condition(self._range, "value", rpc.Compare.NOT_EQUAL, to_bytes(other))

    def __gt__(self, other: Text) -> Condition:
        return Condition(self._range, "value", rpc.Compare.GREATER, to_bytes(other))

    def __lt__(self, other: Text) -> Condition:
        return Condition(self._range, "value", rpc.Compare.LESS, to_bytes(other))

    __hash__ = None  # type: ignore[assignment]


class Key:
    """A key or a range, for building conditions: `Key("a").version == 3`. All numbers of a missing key are 0."""

    __slots__ = ("_range",)

    def __init__(
        self,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
    ) -> None:
        self._range = key_range_of(key, prefix, start, end)

    @property
    def value(self) -> _Value:
        return _Value(self._range)

    @property
    def version(self) -> _Number:
        return _Number(self._range, "version")

    @property
    def create_revision(self) -> _Number:
        return _Number(self._range, "create_revision")

    @property
    def mod_revision(self) -> _Number:
        return _Number(self._range, "mod_revision")

    @property
    def lease(self) -> _Number:
        return _Number(self._range, "lease")


def missing(key: Text) -> Condition:
    """The condition that a key does not exist."""
    return Key(key).create_revision == 0


def exists(key: Text) -> Condition:
    """The condition that a key exists."""
    return Key(key).create_revision > 0
