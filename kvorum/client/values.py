"""The client's result types: keys, events, and the results of calls.

They are not dataclasses, which take four times as long to create and add a tenth to the import time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple

from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

Text = str | bytes
"""A key or value as an argument; `str` is encoded as UTF-8."""


class KeyValue(NamedTuple):
    """A key and its value at some revision."""

    key: bytes
    value: bytes
    create_revision: int
    """The revision of the key's latest creation."""
    mod_revision: int
    """The revision of its last put."""
    version: int
    """The number of puts since its creation."""
    lease: int
    """The ID of its lease, or 0."""

    @property
    def name(self) -> str:
        """The key as text (UTF-8)."""
        return self.key.decode()

    @property
    def text(self) -> str:
        """The value as text (UTF-8)."""
        return self.value.decode()

    def json(self) -> Any:
        """The value, read as JSON."""
        import json

        return json.loads(self.value)


class Event(NamedTuple):
    """A put or delete of one key."""

    kind: Literal["put", "delete"]
    item: KeyValue
    """The new state. For a delete, only `key` and `mod_revision` are set."""
    previous: KeyValue | None
    """The previous state, if the watch requested it and it is not compacted."""

    @property
    def key(self) -> bytes:
        return self.item.key

    @property
    def name(self) -> str:
        """The key as text (UTF-8)."""
        return self.item.key.decode()

    @property
    def value(self) -> bytes:
        return self.item.value

    @property
    def text(self) -> str:
        """The new value as text (UTF-8)."""
        return self.item.value.decode()


class _Result:
    """The base of results that cannot be tuples, since they define their own iteration or truth value."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and _fields(other) == _fields(self)

    def __hash__(self) -> int:
        return hash(tuple(_fields(self).values()))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in _fields(self).items())})"


def _fields(result: object) -> dict[str, Any]:
    return {name: getattr(result, name) for name in type(result).__slots__}  # type: ignore[attr-defined]


class Change(_Result):
    """A watch's events of one revision. Iterating yields them."""

    __slots__ = __match_args__ = ("revision", "events")

    def __init__(self, revision: int, events: tuple[Event, ...]) -> None:
        self.revision: Final = revision
        self.events: Final = events

    def __iter__(self) -> Iterator[Event]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)


class Page(_Result):
    """The result of a range read."""

    __slots__ = __match_args__ = ("items", "count", "more", "revision")

    def __init__(self, items: tuple[KeyValue, ...], count: int, more: bool, revision: int) -> None:
        self.items: Final = items
        self.count: Final = count
        """The number of keys in the range, regardless of the limit."""
        self.more: Final = more
        """Whether the limit cut off more keys."""
        self.revision: Final = revision
        """The store's revision at the read. `watch(after=page.revision)` yields all later changes."""

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int) -> KeyValue:
        return self.items[index]


class Written(NamedTuple):
    """The result of a put."""

    revision: int
    """The key's `mod_revision` now."""
    previous: KeyValue | None
    """The previous state, if requested."""


class Deleted(_Result):
    """The result of a delete. It is true if a key was deleted."""

    __slots__ = __match_args__ = ("count", "revision", "previous")

    def __init__(self, count: int, revision: int, previous: tuple[KeyValue, ...]) -> None:
        self.count: Final = count
        self.revision: Final = revision
        self.previous: Final = previous
        """The deleted keys, if requested."""

    def __bool__(self) -> bool:
        return self.count > 0


class Done(_Result):
    """The result of a transaction. It is true if the conditions held, and indexing gives each operation's result."""

    __slots__ = __match_args__ = ("succeeded", "revision", "results")

    def __init__(self, succeeded: bool, revision: int, results: tuple[Any, ...]) -> None:
        self.succeeded: Final = succeeded
        self.revision: Final = revision
        self.results: Final = results
        """For a Get, a `KeyValue` or None, or a `Page` for a range; otherwise `Written`, `Deleted` or `Done`."""

    def __bool__(self) -> bool:
        return self.succeeded

    def __getitem__(self, index: int) -> Any:
        return self.results[index]

    def __len__(self) -> int:
        return len(self.results)


class LeaseInfo(NamedTuple):
    """The state of a lease."""

    id: int
    ttl: int
    """The remaining TTL in seconds."""
    granted_ttl: int
    """The granted TTL in seconds."""
    keys: tuple[bytes, ...]
    """The attached keys, if requested."""


class Member(NamedTuple):
    """A member of the cluster."""

    id: int
    name: str
    """Empty until it has started for the first time."""
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    learner: bool


class Status(NamedTuple):
    """The status of one member."""

    endpoint: str
    member_id: int
    version: str
    leader: int
    """The leader's member id, or 0."""
    learner: bool
    revision: int
    raft_term: int
    raft_index: int
    raft_applied_index: int
    db_size: int
    """Bytes on disk."""
    db_size_in_use: int
    errors: tuple[str, ...]

    @property
    def is_leader(self) -> bool:
        return self.leader == self.member_id


class Alarm(NamedTuple):
    """A member's NOSPACE or CORRUPT alarm."""

    member_id: int
    kind: Literal["nospace", "corrupt"]


class StoreHash(NamedTuple):
    """The hash of all keys of a member up to a revision: equal at all members, or one is corrupt."""

    hash: int
    compact_revision: int
    """Hashes are comparable only if this is equal too."""
    hash_revision: int


class Snapshot(NamedTuple):
    """A saved snapshot file."""

    path: str
    size_bytes: int
    version: str
    """The storage version; empty if the server does not report it."""


class KeyspaceSettings(NamedTuple):
    """A named keyspace's settings. 0 disables one, and None leaves it unchanged."""

    quota_bytes: int | None = None
    retention_seconds: int | None = None
    """The history that auto-compaction retains. Setting either retention clears the other."""
    retention_revisions: int | None = None
    weight: int | None = None
    """Its share of a busy cluster's time, from 1 to 1000."""
    common_names: Sequence[str] | None = None
    """The certificates' names by which proxies map clients to it."""
    authorities: Sequence[str] | None = None
    """The hosts, with or without a port, by which proxies map clients to it."""
    requests_per_second: float | None = None
    write_bytes_per_second: int | None = None
    read_bytes_per_second: int | None = None
    watches: int | None = None
    """Open watches at each proxy. The rates hold for all proxies together."""


class Keyspace(NamedTuple):
    """One copy of a named keyspace."""

    name: str
    state: str
    """`active`, `frozen`, `replica`, `retired`, `importing`, or `moved` if it has moved to another cluster."""
    keys: int
    used_bytes: int
    """The size that its quota applies to."""
    settings: KeyspaceSettings


class Permission(NamedTuple):
    """A role's access to a range: one key if `end` is empty, all keys from `key` on if it is a zero byte."""

    kind: Literal["read", "write", "readwrite"]
    key: bytes
    end: bytes


def to_bytes(text: Text) -> bytes:
    """Encode `str` as UTF-8. Raises TypeError for anything but str and bytes."""
    if isinstance(text, bytes):
        return text
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, bytearray | memoryview):
        return bytes(text)
    raise TypeError(f"keys and values must be str or bytes, not {type(text).__name__}")


_new: Final = tuple.__new__
"""Bypasses the named tuples' own constructor, which saves a third of the time."""


def key_value_from_proto(message: mvcc.KeyValue) -> KeyValue:
    return _new(
        KeyValue,
        (message.key, message.value, message.create_revision, message.mod_revision, message.version, message.lease),
    )


def key_values_from_proto(messages: Iterable[mvcc.KeyValue]) -> tuple[KeyValue, ...]:
    new = _new
    return tuple(
        [
            new(KeyValue, (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease))
            for kv in messages
        ]
    )


def event_from_proto(message: mvcc.Event) -> Event:
    kv = message.kv
    item = _new(KeyValue, (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease))
    previous = key_value_from_proto(message.prev_kv) if message.HasField("prev_kv") else None
    return _new(Event, ("delete" if message.type else "put", item, previous))


def events(messages: Iterable[mvcc.Event], has_previous: bool) -> list[Event]:
    """`has_previous`: the messages may include previous values."""
    if has_previous:
        return [event_from_proto(message) for message in messages]
    new = _new
    return [
        new(
            Event,
            (
                "delete" if message.type else "put",
                new(KeyValue, (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)),
                None,
            ),
        )
        for message in messages
        for kv in (message.kv,)
    ]


def page_from_proto(reply: rpc.RangeResponse) -> Page:
    return Page(key_values_from_proto(reply.kvs), reply.count, reply.more, reply.header.revision)


def written_from_proto(reply: rpc.PutResponse) -> Written:
    return _new(
        Written, (reply.header.revision, key_value_from_proto(reply.prev_kv) if reply.HasField("prev_kv") else None)
    )


def deleted_from_proto(reply: rpc.DeleteRangeResponse) -> Deleted:
    return Deleted(reply.deleted, reply.header.revision, key_values_from_proto(reply.prev_kvs))


def member_from_proto(message: rpc.Member) -> Member:
    return Member(message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), message.isLearner)
