"""The state machine's lessor: leases, their attached keys and, on the leader, their expiry.

Grant, revoke, attach and detach are replicated and stored, and never depend on a clock. Remaining TTLs exist only in
the leader's memory and only determine which revocations it proposes. So clock errors cannot make members diverge.
Uncertainty is resolved in the lease's favour: it may expire late, never early.

The remaining TTL of a long lease may be replicated periodically as a *checkpoint* (L27), from which the next leader
resumes. A renewal clears the checkpoint first; otherwise the next leader could expire the lease early.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import heapify, heappop, heappush
from math import ceil, inf
from struct import Struct
from typing import Final, NamedTuple, Protocol

from sortedcontainers import SortedSet

from kvorum import errors
from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.mvcc.steps import Steps, sort_in_steps

LEASE_TABLE: Final = b"l"
"""Rows: LEASE_TABLE + 8 bytes of id (big-endian, two's complement) -> granted TTL in seconds (8 bytes, big-endian)."""
ATTACHED_TABLE: Final = b"a"
"""Rows: ATTACHED_TABLE + 8 bytes of id + key -> empty. They save reading all values at startup."""
CHECKPOINT_TABLE: Final = b"r"
"""Rows: CHECKPOINT_TABLE + 8 bytes of id -> seconds left (8 bytes, big-endian). Absent: all of the granted TTL."""

UNKNOWN_TTL: Final = 0
"""The TTL of a lease that a replica knows only from its keys. The cutover copies the real one."""

MAX_TTL_S: Final = 9_000_000_000
MAX_IN_FLIGHT: Final = 256
MAX_IN_FLIGHT_KEYS: Final = 512
"""Limits on revocations in flight and on their keys (L22), which bound a client write's delay to a few ms."""
RETRY_S: Final = 3.0
PARKED_RECHECK_S: Final = 0.5
MAX_CLOCK_GAP_S: Final = 1.0
MAX_EXPIRIES_PER_S: Final = 1000
"""A new leader schedules at most this many leases to expire in any one second (L24)."""

CHECKPOINT_INTERVAL_S: Final = 300.0
"""Leases with a longer remaining TTL are checkpointed, at this interval (L27)."""
MAX_CHECKPOINTS: Final = 1000

SORTED_KEYS: Final = 1024
"""A lease with this many keys keeps them sorted, so that a permission check need not visit each."""

WAIT: Final = -1
"""A revocation or checkpoint is in flight: respond to the keep-alive once it is applied."""
NOT_PRIMARY: Final = Status(Code.UNKNOWN, "not a primary lessor")
"""This member is not the leader, or cannot confirm its leadership (L33)."""

Change = tuple[bytes, bytes | None]

_ROW: Final = Struct(">cq")
_TTL: Final = Struct(">q")
_SLOTS_PER_S: Final = 4  # leases expire in 250 ms slots, half of etcd's polling interval


class TimeToLive(NamedTuple):
    ttl_s: int
    granted_ttl_s: int
    keys: Collection[bytes]


class Ranges(Protocol):
    def covers(self, start: bytes, end: bytes) -> bool:
        """Whether the whole range is covered; an empty end means one key."""

    def covers_all(self, keys: Collection[bytes]) -> bool: ...

    def within(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        """The covered parts of [start, end), in order. An end of None is unbounded."""


def _covers_sorted(ranges: Ranges, keys: SortedSet) -> bool:
    """As `covers_all`, but it checks only the first key of each range."""
    key = keys[0]
    while key is not None:
        start, end = next(ranges.within(key, None), (None, None))
        if start != key:
            return False
        key = None if end is None else next(keys.irange(end), None)
    return True


class _Lease:
    __slots__ = ("covering_ranges", "due_s", "id", "keys", "slot", "ttl_s")

    def __init__(self, lease_id: int, ttl_s: int) -> None:
        self.id = lease_id
        self.ttl_s = ttl_s
        self.keys: set[bytes] | SortedSet | None = None  # created lazily: an empty set takes 216 bytes
        self.covering_ranges: Ranges | None = None  # the last caller's ranges, known to cover all keys
        self.due_s = inf  # expiry in lease time, on the leader; inf until scheduled, -inf once revoked
        self.slot = -1  # key in `_slots`; -1 for none

    def add_key(self, key: bytes) -> None:
        if self.keys is None:
            self.keys = {key}
            return
        self.keys.add(key)
        if len(self.keys) == SORTED_KEYS and type(self.keys) is set:
            self.keys = SortedSet(self.keys)


class Lessor:
    """All leases of a member.

    `now` is monotonic seconds, read after executing entries; any method may advance it. A TTL starts at the first `now`
    after the grant. Expiry uses *lease time*, a clock that stops while leadership is unconfirmed.
    `checkpoints` enables lease checkpoints on the leader. A named keyspace's lessor takes its time and its confirmed
    leadership from `clock`, so that it needs no call until `due_s`.
    """

    def __init__(self, *, checkpoints: bool = False, clock: Lessor | None = None) -> None:
        self._clock = clock
        self._leases: dict[int, _Lease] = {}
        self._checkpointed_ttls: dict[int, int] = {}  # the checkpoints, by lease
        self._rows: dict[bytes, bytes | None] = {}
        self._revoked: tuple[int, set[bytes]] = (0, set())
        self.attached_keys = 0
        self.paused = False
        """No lease expires, because the keyspace is not active."""
        # Leader-only state.
        self._needs_reschedule = False  # `_unscheduled` holds all leases
        self.promotions = 0
        self._is_primary = False
        self._valid_until = -inf
        self._extend_s = 0.0
        self._now = -inf
        self._stopped_s = 0.0
        self._unscheduled: list[_Lease] = []  # granted since the last `now`
        # Slot n holds, in order, the leases due within [n, n + 1) / _SLOTS_PER_S. A renewal moves its lease immediately
        # (0.5 us); a lazily updated heap would have to reinsert a burst of leases in one go, at 1 us each.
        self._slots: dict[int, dict[_Lease, None]] = {}
        self._slot_heap: list[int] = []  # may include stale slots
        self._due: deque[_Lease] = deque()  # from past slots; some have since been renewed or revoked
        self._in_flight: dict[int, float] = {}  # lease ID -> when its revocation was last proposed
        self._checkpoints_enabled: bool = checkpoints if clock is None else clock._checkpoints_enabled
        self._checkpoint_queue: OrderedDict[_Lease, float] = OrderedDict()  # when to checkpoint, the earliest first
        self.stale_checkpoints: dict[int, float] = {}
        """Renewed leases with a checkpoint -> when clearing it was last proposed. Their renewals wait for that."""

    def __len__(self) -> int:
        return len(self._leases)

    # Replicated state.

    def grant(self, lease_id: int, ttl_s: int) -> None:
        """Creates a lease. The front has chosen the ID and enforced the minimum TTL (L1, L3).

        Raises LEASE_TTL_TOO_LARGE, then LEASE_EXIST (L2, L4).
        """
        if ttl_s > MAX_TTL_S:
            raise ApiError(errors.LEASE_TTL_TOO_LARGE)
        if lease_id in self._leases:
            raise ApiError(errors.LEASE_EXIST)
        assert lease_id and ttl_s > 0, "the front chooses the id and raises the TTL"
        lease = self._leases[lease_id] = _Lease(lease_id, ttl_s)
        self._rows[_ROW.pack(LEASE_TABLE, lease_id)] = _TTL.pack(ttl_s)
        if self._is_primary:
            self._unscheduled.append(lease)

    def revoke(self, lease_id: int) -> list[bytes]:
        """Removes a lease and returns its sorted keys (L20). The caller deletes them, which detaches each.

        Raises LEASE_NOT_FOUND.
        """
        lease = self._leases.pop(lease_id, None)
        if lease is None:
            raise ApiError(errors.LEASE_NOT_FOUND)
        assert not self._revoked[1], "the keys of the lease revoked before were not all deleted"
        keys = lease.keys or set()
        self._revoked = (lease_id, keys)
        self._rows[_ROW.pack(LEASE_TABLE, lease_id)] = None
        self._set_checkpoint(lease_id, 0)
        self._in_flight.pop(lease_id, None)
        lease.due_s = -inf
        self._remove_from_slot(lease)
        return sorted(keys)

    def checkpoint(self, lease_id: int, remaining_s: int) -> None:
        """Records a lease's remaining TTL; 0 or the full TTL clears the checkpoint."""
        lease = self._leases.get(lease_id)
        if lease is None:
            return
        expires_by_checkpoint = lease_id in self._checkpointed_ttls and lease_id not in self.stale_checkpoints
        self._set_checkpoint(lease_id, remaining_s if remaining_s < lease.ttl_s else 0)
        if self._is_primary:
            if expires_by_checkpoint and lease_id not in self._checkpointed_ttls:
                # The previous leader renewed it, and this request was still parked at the promotion.
                self._remove_from_slot(lease)
                lease.due_s = inf
                self._unscheduled.append(lease)
            self._schedule_checkpoint(lease)

    def _set_checkpoint(self, lease_id: int, remaining_s: int) -> None:
        if remaining_s > 0:
            self._checkpointed_ttls[lease_id] = remaining_s
            self._rows[_ROW.pack(CHECKPOINT_TABLE, lease_id)] = _TTL.pack(remaining_s)
        elif self._checkpointed_ttls.pop(lease_id, None) is not None:
            self._rows[_ROW.pack(CHECKPOINT_TABLE, lease_id)] = None
        self.stale_checkpoints.pop(lease_id, None)

    def exists(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def attach(self, key: bytes, lease_id: int) -> None:
        """Attaches a key to a lease, which must exist except in a replica."""
        lease = self._leases.get(lease_id)
        if lease is None:
            self.set_ttl(lease_id, UNKNOWN_TTL)
            lease = self._leases[lease_id]
        lease.add_key(key)
        if lease.covering_ranges is not None and not lease.covering_ranges.covers(key, b""):
            lease.covering_ranges = None
        self._rows[_ROW.pack(ATTACHED_TABLE, lease_id) + key] = b""
        self.attached_keys += 1

    def detach(self, key: bytes, lease_id: int) -> None:
        lease = self._leases.get(lease_id)
        if lease is not None:
            assert lease.keys is not None
            lease.keys.remove(key)
            if lease.ttl_s == UNKNOWN_TTL and not lease.keys:
                self.revoke(lease_id)
        else:
            revoked_id, keys = self._revoked
            assert lease_id == revoked_id
            keys.remove(key)
        self._rows[_ROW.pack(ATTACHED_TABLE, lease_id) + key] = None
        self.attached_keys -= 1

    def set_ttl(self, lease_id: int, ttl_s: int) -> None:
        assert self.paused, f"lease {lease_id:x} is missing in an active keyspace"
        self._leases.setdefault(lease_id, _Lease(lease_id, ttl_s)).ttl_s = ttl_s
        self._rows[_ROW.pack(LEASE_TABLE, lease_id)] = _TTL.pack(ttl_s)

    def ttls(self, ids: Iterable[int] | None = None) -> dict[int, int]:
        """The granted TTLs of all leases, or of those among `ids` that exist."""
        leases = self._leases
        return {lease_id: leases[lease_id].ttl_s for lease_id in (leases if ids is None else ids) if lease_id in leases}

    def resume(self) -> None:
        """Ends the pause: every lease restarts with its full TTL. Revocations in flight stay pending."""
        self.paused = False
        for lease_id in list(self._checkpointed_ttls):
            self._set_checkpoint(lease_id, 0)
        self._defer_reschedule()

    def _defer_reschedule(self) -> None:
        if self._is_primary and self._leases:
            self._unscheduled = list(self._leases.values())
            self._needs_reschedule = True

    def drain_rows(self) -> list[Change]:
        """Returns the rows changed since the last call, to be written atomically with the related data.

        The caller now owns them and must include them again if it retries a failed write.
        """
        rows = list(self._rows.items())
        self._rows.clear()
        return rows

    def restore(
        self,
        leases: Iterable[tuple[bytes, bytes]],
        attached: Iterable[tuple[bytes, bytes]],
        checkpoints: Iterable[tuple[bytes, bytes]] = (),
    ) -> None:
        """Loads the tables at startup. TTLs do not run until `promote` (L26)."""
        assert not self._leases
        for row, value in leases:
            _, lease_id = _ROW.unpack(row)
            self._leases[lease_id] = _Lease(lease_id, *_TTL.unpack(value))
        for row, _ in attached:
            _, lease_id = _ROW.unpack_from(row)
            assert lease_id in self._leases, f"a key is attached to lease {lease_id:x}, which is not there"
            self._leases[lease_id].add_key(row[_ROW.size :])
            self.attached_keys += 1
        for row, value in checkpoints:
            _, lease_id = _ROW.unpack(row)
            if lease_id in self._leases:  # otherwise a release without checkpoint support revoked it
                self._checkpointed_ttls[lease_id] = _TTL.unpack(value)[0]

    def keys_of(self, lease_id: int) -> Collection[bytes]:
        """The keys attached to a lease, in no order; none when there is no such lease."""
        lease = self._leases.get(lease_id)
        return lease.keys or () if lease else ()

    def has_keys_within(self, lease_id: int, ranges: Ranges) -> bool:
        """Whether all keys of a lease are within these ranges. Cached for the last caller, because a lease may be
        renewed every second."""
        lease = self._leases.get(lease_id)
        if lease is None or not lease.keys or lease.covering_ranges is ranges:
            return True
        keys = lease.keys
        if not (ranges.covers_all(keys) if type(keys) is set else _covers_sorted(ranges, keys)):
            return False
        lease.covering_ranges = ranges
        return True

    # Expiry on the leader.

    def promote(self, now: float, extend_s: float, valid_until: float = inf) -> None:
        """Starts lease time, until `valid_until`. Call it once the leader has applied an entry of its term.

        Each lease gets its full or checkpointed TTL plus `extend_s`, the election timeout (L23, L27), and more if too
        many would expire together (L24).
        """
        self.demote()
        self.promotions += 1
        self._is_primary = True
        self._valid_until = valid_until
        self._extend_s = extend_s
        self._now = now
        self._stopped_s = 0.0
        self._reschedule_all(self.lease_time())

    def extend_leadership(self, now: float, valid_until: float) -> None:
        """Extends leadership to `valid_until`, as confirmed by a quorum in the term of the promotion.

        Any gap since the previous confirmation expired does not count toward TTLs.
        """
        assert self._is_primary
        self.advance_clock(now)
        if self._now > self._valid_until:
            self._stopped_s += self._now - self._valid_until
            self._valid_until = self._now
        self._valid_until = max(self._valid_until, valid_until)

    def limit_leadership(self, now: float, valid_until: float) -> None:
        """Caps confirmed leadership at `valid_until`, because other members can now vote."""
        assert self._is_primary
        self.advance_clock(now)
        self._valid_until = min(self._valid_until, valid_until)

    def demote(self) -> None:
        """Stops lease time on loss of leadership (L25). The caller must fail waiting keep-alives."""
        self._is_primary = False
        self._valid_until = -inf
        self._needs_reschedule = False
        self._unscheduled.clear()
        self._slots.clear()
        self._slot_heap.clear()
        self._due.clear()
        self._in_flight.clear()
        self._checkpoint_queue.clear()
        self.stale_checkpoints.clear()
        for lease in self._leases.values():
            lease.slot = -1

    def advance_clock(self, now: float) -> None:
        """Advances the clock. Call it at least twice a second; a gap above MAX_CLOCK_GAP_S does not count toward TTLs.

        Such a gap means a long request or a paused machine, during which no keep-alive could be served.
        """
        gap = now - self._now
        if (clock := self._clock) is not None:
            clock.advance_clock(now)
            self._follow_clock(clock)
        elif gap <= 0:
            return
        elif gap > MAX_CLOCK_GAP_S and self._is_primary:
            before = self.lease_time()
            self._now = now
            self._stopped_s += self.lease_time() - before
        else:
            self._now = now
        if self._unscheduled:
            self._schedule_new_leases()

    def _follow_clock(self, clock: Lessor) -> None:
        if self.promotions != clock.promotions or self._is_primary != clock._is_primary:
            self.demote()
            self.promotions, self._is_primary, self._extend_s = clock.promotions, clock._is_primary, clock._extend_s
            self._defer_reschedule()
        self._now, self._stopped_s, self._valid_until = clock._now, clock._stopped_s, clock._valid_until

    @property
    def due_s(self) -> float:
        """The lease time before which `take_expired` and `checkpoints` return nothing, unless a request intervenes."""
        if self.paused:
            return inf
        if self._unscheduled or self._due or self._in_flight or self.stale_checkpoints:
            return -inf
        expiry_s = (self._slot_heap[0] + 1) / _SLOTS_PER_S if self._slot_heap else inf
        return min(expiry_s, next(iter(self._checkpoint_queue.values()), inf))

    def keep_alive(self, lease_id: int, now: float) -> int:
        """Renews a lease. Returns its TTL in seconds (L7), 0 if it does not exist (L8), or WAIT.

        A proposed revocation cannot be withdrawn, so the renewal waits and then returns 0 (L9). A checkpointed lease is
        renewed, but the response waits until its checkpoint is cleared. Raises NOT_PRIMARY if leadership is unconfirmed
        (L33).
        """
        self.advance_clock(now)
        if self._now >= self._valid_until:
            raise ApiError(NOT_PRIMARY)
        lease = self._leases.get(lease_id)
        if lease is None:
            return 0
        if lease_id in self._in_flight:
            return WAIT
        self._schedule(lease, self._now - self._stopped_s + lease.ttl_s)
        if lease_id in self._checkpointed_ttls:
            self.stale_checkpoints.setdefault(lease_id, -inf)
            return WAIT
        return lease.ttl_s

    def time_to_live(self, lease_id: int, now: float, *, keys: bool = False) -> TimeToLive:
        """The remaining TTL of a lease (L14, L15, L16). Raises NOT_PRIMARY unless this member is the leader."""
        self.advance_clock(now)
        if not self._is_primary:
            raise ApiError(NOT_PRIMARY)
        lease = self._leases.get(lease_id)
        if lease is None:
            return TimeToLive(-1, 0, ())
        remaining_s = self._remaining_s(lease)
        # Some time has always passed since a grant or renewal, even if the clock does not show it.
        whole_s = ceil(remaining_s) - 1 if remaining_s > 0 else int(remaining_s)
        return TimeToLive(whole_s, lease.ttl_s, list(lease.keys or ()) if keys else ())

    def ids(self) -> Collection[int]:
        return self._leases.keys()

    def list_in_steps(self) -> Steps[Iterator[int]]:
        """All lease IDs as of the first step: by remaining TTL on the leader, unordered elsewhere (L18)."""
        if not self._is_primary:
            return iter(list(self._leases))
        leases = yield from sort_in_steps(list(self._leases.values()), self._remaining_s)
        return (lease.id for lease in leases)

    @property
    def has_backlog(self) -> bool:
        """Whether expired leases wait for the revokes in flight."""
        return bool(self._due)

    def take_expired(
        self, now: float, is_parked: Callable[[int], bool] = lambda _lease_id: False, delay_s: float = 0.0
    ) -> list[int]:
        """Returns the expired leases to revoke. Call it in each loop iteration, after serving keep-alives.

        MAX_IN_FLIGHT and MAX_IN_FLIGHT_KEYS limit the revocations in flight (L22). One not applied within RETRY_S is
        returned again (L31). Empty unless leadership is confirmed (L23). A lease for which `is_parked` holds waits for
        its parked requests, which may renew it, or revoke it before its ID is granted again. Leases that have come due
        within the last `delay_s` do not expire yet.
        """
        self.advance_clock(now)
        now = self._now
        if now >= self._valid_until or self.paused or self._needs_reschedule:
            return []
        in_flight = self._in_flight
        overdue = (lease_id for lease_id, proposed_at in in_flight.items() if now - proposed_at >= RETRY_S)
        result = [lease_id for lease_id in overdue if not is_parked(lease_id)]
        lease_now = self.lease_time()
        self._queue_expired_slots(lease_now - delay_s)
        due = self._due
        keys = sum(len(self.keys_of(lease_id)) for lease_id in in_flight)
        while due and len(in_flight) < MAX_IN_FLIGHT and keys < MAX_IN_FLIGHT_KEYS:
            lease = due.popleft()
            # -inf: already revoked; in the future: renewed; in flight: queued twice.
            if not -inf < lease.due_s <= lease_now or lease.id in in_flight:
                continue
            if is_parked(lease.id):
                self._schedule(lease, lease_now + PARKED_RECHECK_S)
            else:
                in_flight[lease.id] = now
                result.append(lease.id)
                keys += len(lease.keys or ())
        for lease_id in result:
            in_flight[lease_id] = now
        return result

    def checkpoints(self, now: float) -> list[tuple[int, int]]:
        """Returns (lease ID, remaining seconds) checkpoints to propose. Call it after `take_expired`.

        A lost checkpoint is superseded by the next.
        """
        if not self.stale_checkpoints and not self._checkpoint_queue:
            return []
        self.advance_clock(now)
        if self._now >= self._valid_until or self.paused or self._needs_reschedule:
            return []
        due = [
            lease_id for lease_id, proposed_at in self.stale_checkpoints.items() if self._now - proposed_at >= RETRY_S
        ]
        result = [(lease_id, 0) for lease_id in due[:MAX_CHECKPOINTS]]
        for lease_id, _ in result:
            self.stale_checkpoints[lease_id] = self._now
        lease_now = self.lease_time()
        queue = self._checkpoint_queue
        while queue and len(result) < MAX_CHECKPOINTS:
            lease, due_at = next(iter(queue.items()))
            if due_at > lease_now:
                break
            del queue[lease]
            if lease_now < lease.due_s <= lease_now + lease.ttl_s - 1:
                result.append((lease.id, ceil(lease.due_s - lease_now)))
            self._schedule_checkpoint(lease)
        return result

    def _schedule_checkpoint(self, lease: _Lease) -> None:
        if (
            self._checkpoints_enabled
            and lease not in self._checkpoint_queue
            and self._remaining_s(lease) > CHECKPOINT_INTERVAL_S
        ):
            self._checkpoint_queue[lease] = self.lease_time() + CHECKPOINT_INTERVAL_S

    # The expiry queue.

    def lease_time(self) -> float:
        return min(self._now, self._valid_until) - self._stopped_s

    def _remaining_s(self, lease: _Lease) -> float:
        return lease.due_s - self.lease_time() if lease.due_s != inf else lease.ttl_s

    def _schedule_new_leases(self) -> None:
        """Starts the TTLs of newly granted leases; log entries carry no timestamps."""
        lease_now = self.lease_time()
        if self._needs_reschedule:
            self._needs_reschedule = False
            self._reschedule_all(lease_now)
        for lease in self._unscheduled:
            if lease.due_s == inf:  # neither revoked nor renewed since
                self._schedule(lease, lease_now + lease.ttl_s)
                self._schedule_checkpoint(lease)
        self._unscheduled.clear()

    def _schedule(self, lease: _Lease, due_s: float) -> None:
        lease.due_s = due_s
        slot = int(due_s * _SLOTS_PER_S)
        if slot == lease.slot:
            return
        if lease.slot >= 0:
            self._remove_from_slot(lease)
        lease.slot = slot
        leases = self._slots.get(slot)
        if leases is None:
            self._slots[slot] = {lease: None}
            heap = self._slot_heap
            heappush(heap, slot)
            if len(heap) > 2 * len(self._slots) + 64:  # mostly stale slots, emptied by renewals
                heap[:] = self._slots
                heapify(heap)
        else:
            leases[lease] = None

    def _remove_from_slot(self, lease: _Lease) -> None:
        if lease.slot >= 0:
            leases = self._slots[lease.slot]
            del leases[lease]
            if not leases:
                del self._slots[lease.slot]
            lease.slot = -1

    def _queue_expired_slots(self, lease_now: float) -> None:
        heap = self._slot_heap
        while heap and heap[0] + 1 <= lease_now * _SLOTS_PER_S:
            for lease in self._slots.pop(heappop(heap), ()):
                lease.slot = -1
                self._due.append(lease)

    def _reschedule_all(self, lease_now: float) -> None:
        """Reschedules every lease at its remaining TTL plus the extension, at most MAX_EXPIRIES_PER_S per second."""
        self._unscheduled.clear()
        self._slots.clear()
        self._slot_heap.clear()
        self._due.clear()
        recent_expiries: deque[float] = deque(maxlen=MAX_EXPIRIES_PER_S)

        def remaining_s(lease: _Lease) -> int:
            return self._checkpointed_ttls.get(lease.id, lease.ttl_s)

        for lease in sorted(self._leases.values(), key=remaining_s):
            due_s = lease_now + remaining_s(lease) + self._extend_s
            if len(recent_expiries) == MAX_EXPIRIES_PER_S:
                due_s = max(due_s, recent_expiries[0] + 1.0)
            recent_expiries.append(due_s)
            lease.slot = -1
            self._schedule(lease, due_s)
            self._schedule_checkpoint(lease)
