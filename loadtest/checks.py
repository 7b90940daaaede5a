"""Invariants that responses and events must satisfy under load, however the calls interleave.

The checks are pure: they take requests and responses, and return violations. Any violation fails a scenario.
"""

from collections import deque
from collections.abc import Iterable
from enum import Enum
from typing import NamedTuple, Protocol

from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import WatchResponse


class FaultKind(Enum):
    """A kind of violation; the value is its text in reports."""

    LOST = "an event was lost"
    DISORDERED = "an event was duplicated or out of order"
    STALE = "a response was stale"
    WRONG = "a response did not match its request"
    FOREIGN = "a tenant saw another tenant's data"
    HELD_TWICE = "a lock had two holders"
    OVERTAKEN = "a lock was granted out of order"
    ENDED = "a lease expired despite keep-alives"
    UNANSWERED = "a request got no response"


class Fault(NamedTuple):
    """One violation; `detail` locates it in the log."""

    kind: FaultKind
    detail: str


class Expectation(Protocol):
    """A check that may still await events or responses when the load stops."""

    @property
    def complete(self) -> bool:
        """Nothing is outstanding."""

    def finish(self) -> list[Fault]:
        """Reports everything still outstanding as a violation."""


class AckedWrites:
    """The revisions of the acknowledged writes to a range, in acknowledgement order."""

    __slots__ = ("greatest", "revisions")

    def __init__(self) -> None:
        self.revisions: list[int] = []
        self.greatest = 0

    def add(self, revision: int) -> None:
        self.revisions.append(revision)
        self.greatest = max(self.greatest, revision)


class _Known(NamedTuple):
    """The last state that a watcher saw of an existing key."""

    create_revision: int
    version: int
    mod_revision: int


class WatchCheck:
    """A check of a watcher's responses against revision order, each key's history, and the acknowledged writes.

    The watcher starts after `revision`. `living` has every key of its range at that revision. `acked` has the
    acknowledged writes to its range; the watcher must receive each later one. A key's history (versions, create
    revision and, if present, the previous value) also reveals missing events that have no acknowledgement, such as a
    lease expiry. Fragments are not supported: a revision must arrive in one response.
    """

    __slots__ = ("_acked", "_compared", "_due", "_living", "_seen", "_start", "name", "position")

    SETTLE_AT = 1000
    """The number of revisions buffered before they are compared with the acknowledgements and dropped."""

    def __init__(self, name: str, revision: int, living: Iterable[KeyValue], acked: AckedWrites) -> None:
        self.name = name
        self.position = revision
        """The revision up to which all events have arrived."""
        self._start = revision
        self._living = {kv.key: _Known(kv.create_revision, kv.version, kv.mod_revision) for kv in living}
        self._acked = acked
        self._compared = 0  # the number of acknowledgements compared
        self._due: list[int] = []  # acknowledged, above the position
        self._seen: set[int] = set()  # not yet compared

    def take(self, reply: WatchResponse) -> list[Fault]:
        """Checks the watcher's next response."""
        faults: list[Fault] = []
        floor = last = self.position
        for event in reply.events:
            revision = event.kv.mod_revision
            if revision <= floor or revision < last:
                faults.append(self._fault(FaultKind.DISORDERED, event, f"after revision {last}"))
            else:
                missing = self._follow(event)
                if missing:
                    faults.append(self._fault(FaultKind.LOST, event, missing))
                last = revision
            self._seen.add(revision)
        if not reply.events and not reply.created and not reply.canceled:  # progress
            last = max(last, reply.header.revision)
        self.position = last
        if len(self._seen) > self.SETTLE_AT:
            faults += self.settle()
        return faults

    def settle(self) -> list[Fault]:
        """Compares the received events with the writes acknowledged so far."""
        revisions = self._acked.revisions
        due = self._due + revisions[self._compared :]
        self._compared = len(revisions)
        self._due = []
        faults = []
        for revision in due:
            if revision in self._seen:
                self._seen.discard(revision)
            elif revision > self.position:
                self._due.append(revision)
            elif revision > self._start:
                faults.append(self._never_came(revision))
        return faults

    @property
    def complete(self) -> bool:
        return self._acked.greatest <= self.position

    def finish(self) -> list[Fault]:
        faults = self.settle()
        faults += [self._never_came(revision) for revision in self._due]
        self._due = []
        return faults

    def _follow(self, event: Event) -> str:
        """Adds the event to its key's history. Returns a description of any gap before it."""
        kv = event.kv
        if event.type == Event.DELETE:
            before = self._living.pop(kv.key, None)
            if before is None:
                return "it deletes a key that does not exist"
        else:
            before = self._living.get(kv.key)
            self._living[kv.key] = _Known(kv.create_revision, kv.version, kv.mod_revision)
            if kv.version == 1:
                return "it creates a key that already exists" if before is not None else ""
            if before is None:
                return f"version {kv.version} is the first to be seen"
            if (kv.create_revision, kv.version) != (before.create_revision, before.version + 1):
                return f"version {kv.version} comes after {before.version}"
        if event.HasField("prev_kv") and event.prev_kv.mod_revision != before.mod_revision:
            return f"it replaces revision {event.prev_kv.mod_revision}, {before.mod_revision} was the last to be seen"
        return ""

    def _fault(self, kind: FaultKind, event: Event, what: str) -> Fault:
        name = Event.EventType.Name(event.type)
        return Fault(kind, f"{self.name}: {name} of {event.kv.key!r} at revision {event.kv.mod_revision}: {what}")

    def _never_came(self, revision: int) -> Fault:
        return Fault(
            FaultKind.LOST, f"{self.name}: the write of revision {revision} is missing; watch is at {self.position}"
        )


class RevisionFloor:
    """A linearizability check: no call may return a revision older than one returned before it began."""

    __slots__ = ("_greatest",)

    def __init__(self) -> None:
        self._greatest = 0

    def begin(self) -> int:
        """The current floor, to pass to `end` for the same call."""
        return self._greatest

    def end(self, name: str, floor: int, revision: int, *, wrote: bool) -> list[Fault]:
        """Checks a response's header revision; `wrote` means that the call created that revision."""
        self._greatest = max(self._greatest, revision)
        if revision < floor or (wrote and revision == floor):
            return [Fault(FaultKind.STALE, f"{name}: revision {revision}, started after {floor} was returned")]
        return []


class LockCheck:
    """A check that each lock has one holder at a time and is granted in create revision order."""

    __slots__ = ("_holders", "_last")

    def __init__(self) -> None:
        self._holders: dict[bytes, bytes] = {}
        self._last: dict[bytes, int] = {}

    def acquired(self, lock: bytes, key: bytes, create_revision: int) -> list[Fault]:
        """Records that the owner of `key` has acquired the lock."""
        faults = []
        holder = self._holders.get(lock)
        if holder is not None:
            faults.append(Fault(FaultKind.HELD_TWICE, f"{lock!r}: {key!r} acquired it while {holder!r} holds it"))
        if create_revision <= self._last.get(lock, 0):
            detail = f"{lock!r}: {key!r} of revision {create_revision} comes after {self._last[lock]}"
            faults.append(Fault(FaultKind.OVERTAKEN, detail))
        self._holders[lock] = key
        self._last[lock] = max(create_revision, self._last.get(lock, 0))
        return faults

    def released(self, lock: bytes, key: bytes) -> None:
        """Its holder is about to delete its key."""
        if self._holders.get(lock) == key:
            del self._holders[lock]


class LeaseCheck:
    """A check that every keep-alive gets a response with a positive TTL, and that no attached key expires."""

    __slots__ = ("_asks", "_keys", "_revoked", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self._asks: dict[int, deque[float]] = {}
        self._keys: dict[bytes, int] = {}
        self._revoked: set[int] = set()

    def granted(self, lease_id: int, key: bytes | None = None) -> None:
        """Records a lease and its watched key."""
        self._asks[lease_id] = deque()
        if key is not None:
            self._keys[key] = lease_id

    def asked(self, lease_id: int, now: float) -> None:
        """A keep-alive is sent."""
        self._asks[lease_id].append(now)

    def answered(self, lease_id: int, ttl_s: int, granted_ttl_s: int) -> tuple[float | None, list[Fault]]:
        """Checks a keep-alive response, in order per lease. Also returns the request's time, or None if unsolicited."""
        asks = self._asks.get(lease_id)
        if not asks:
            return None, [Fault(FaultKind.WRONG, f"{self.name}: unsolicited response for lease {lease_id:x}")]
        faults = []
        if not 0 < ttl_s <= granted_ttl_s and lease_id not in self._revoked:
            faults.append(Fault(FaultKind.ENDED, f"{self.name}: lease {lease_id:x} has TTL {ttl_s}"))
        asked = asks.popleft()
        if not asks and lease_id in self._revoked:
            del self._asks[lease_id]
            self._revoked.discard(lease_id)
        return asked, faults

    def broken(self) -> None:
        """Drops the pending keep-alives of a stream whose failure was already reported."""
        for asks in self._asks.values():
            asks.clear()

    def revoking(self, lease_id: int, key: bytes) -> None:
        """Records an upcoming revoke: the key will be deleted, and keep-alives in flight may find no lease."""
        del self._keys[key]
        if self._asks[lease_id]:
            self._revoked.add(lease_id)
        else:
            del self._asks[lease_id]

    def deleted(self, key: bytes) -> list[Fault]:
        """A key was deleted."""
        lease_id = self._keys.pop(key, None)
        if lease_id is None:
            return []
        return [Fault(FaultKind.ENDED, f"{self.name}: {key!r} of lease {lease_id:x} is gone")]

    @property
    def complete(self) -> bool:
        return not any(self._asks.values())

    def finish(self) -> list[Fault]:
        faults = [
            Fault(FaultKind.UNANSWERED, f"{self.name}: a keep-alive of lease {lease_id:x}")
            for lease_id, asks in self._asks.items()
            for _ in asks
        ]
        self.broken()
        return faults
