"""Periodic corruption checks: the leader compares hashes with its peers and raises CORRUPT (MA34 to MA36).

They run in the first front, which can query apply for local hashes, query the peer URLs, and propose the alarm.
`node/corruption.py` evaluates the results. Each check is a generator that yields its queries, and `CheckDriver` runs
it. This module checks the default keyspace, with etcd's log lines; `keyspaces/corruption.py` checks the named
ones.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

from kvorum.base.durations import format_duration
from kvorum.base.telemetry.log import Logger
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import ApiError, Status
from kvorum.node.corruption import (
    CheckResult,
    PeerHash,
    PeerResponses,
    StoreHash,
    compare_compaction,
    compare_current_hashes,
    compare_with_majority,
)
from kvorum.node.front.member import Member
from kvorum.node.links.frames import Process
from kvorum.node.links.hashes import decode_hash_reply
from kvorum.node.links.requests import INTERNAL_USER, LINEARIZABLE, Op
from kvorum.node.links.state import StateQueries, States
from kvorum.node.start.peer_hashes import PeerMember, fetch_peer_hash
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType

Query = Callable[[Callable[[Any], None]], None]
"""Starts a query, and calls its argument with the result, or with the Status of a failure."""

type Steps[T] = Generator[Query, Any, T]
"""Part of a check. It yields queries, and each `yield` returns the result or raises ApiError."""


ALARM_RECHECK_S: Final = 60.0
"""With --join, the interval of the periodic check during a CORRUPT alarm. A restart can lose the earlier finding."""

FindOutvoted = Callable[[StoreHash, PeerResponses], CheckResult | None]
"""With --join, `MajorityCheck.find_outvoted`. Its result replaces that of etcd's comparison."""


class MajorityCheck:
    """Starts the repair of members that differ from a majority of the voters. `repair` takes a member's ID."""

    def __init__(self, member: Member, repair: Callable[[int], None]) -> None:
        self._member = member
        self._repair = repair

    def find_outvoted(self, local: StoreHash, responses: PeerResponses) -> CheckResult | None:
        result = compare_with_majority(self._member.member_id, local, responses, self._member.voters)
        for member_id in result.corrupt_members if result else ():
            self._repair(member_id)
        return result


class CheckDriver:
    """Runs a check, at most one pass at a time. An ApiError that the check does not handle ends the pass."""

    def __init__(self, check: Callable[[], Steps[None]], logger: Logger) -> None:
        self._check = check
        self._logger = logger
        self._pass: Steps[None] | None = None

    def start(self) -> None:
        """Starts a pass, unless one is in progress."""
        if self._pass is None:
            self._pass = self._check()
            self._resume(None)

    def _resume(self, result: object) -> None:
        assert self._pass is not None, "a query responded twice"
        try:
            query = self._pass.throw(ApiError(result)) if isinstance(result, Status) else self._pass.send(result)
        except ApiError as error:
            self._pass = None
            self._logger.warn("failed to check hash KV", error=error.status.message)
        except StopIteration:
            self._pass = None
        else:
            query(self._resume)


class StoreHashes(Protocol):
    """The source of local and peer hashes. Each `on_done` is called once, possibly synchronously."""

    def local_hash(self, on_done: Callable[[PeerHash | Status], None], *, linearizable: bool) -> None:
        """Fetches this member's current hash. With `linearizable`, the read is linearizable."""

    def compaction_hashes(self, on_done: Callable[[Sequence[StoreHash]], None]) -> None: ...

    def peer_hashes(self, revision: int, on_done: Callable[[PeerResponses], None]) -> None: ...


def repeat_on_leader(member: Member, call_later: CallLater, interval_s: float, check: Callable[[], None]) -> None:

    def on_timer() -> None:
        call_later(interval_s, on_timer)
        if member.leader == member.member_id:
            check()

    call_later(interval_s, on_timer)


class CorruptionChecker:
    """The leader's periodic and compaction hash checks, one of each at a time. `raise_corrupt` raises CORRUPT."""

    def __init__(
        self,
        member: Member,
        hashes: StoreHashes,
        raise_corrupt: Callable[[int], None],
        logger: Logger,
        find_outvoted: FindOutvoted = lambda _local, _responses: None,
    ) -> None:
        self._find_outvoted = find_outvoted
        self._member = member
        self._hashes = hashes
        self._raise_corrupt = raise_corrupt
        self._logger = logger
        self.compare_current = CheckDriver(self._check_current, logger).start
        self.compare_compactions = CheckDriver(self._check_compactions, logger).start
        self._agreed_revision = 0  # the newest compaction on which all members agree

    def start(self, call_later: CallLater, current_interval_s: float, compaction_interval_s: float | None) -> None:
        """A `current_interval_s` of 0, or a `compaction_interval_s` of None, disables that check."""
        repeat = partial(repeat_on_leader, self._member, call_later)
        if current_interval_s > 0:
            interval = format_duration(round(current_interval_s * 1e9))
            self._logger.info("enabled corruption checking", local_member_id=self._member_hex, interval=interval)
            repeat(current_interval_s, self.compare_current)
        if compaction_interval_s is not None:
            repeat(compaction_interval_s, self.compare_compactions)

    @property
    def _member_hex(self) -> str:
        return f"{self._member.member_id:x}"

    def _check_current(self) -> Steps[None]:
        """Compares the current data (MA35)."""
        before: PeerHash = yield partial(self._hashes.local_hash, linearizable=False)
        responses: PeerResponses = yield partial(self._hashes.peer_hashes, before.store_hash.revision)
        after: PeerHash = yield partial(self._hashes.local_hash, linearizable=True)
        outvoted = self._find_outvoted(before.store_hash, responses)
        self._apply_result(outvoted or compare_current_hashes(self._member.member_id, before, responses, after))

    def _check_compactions(self) -> Steps[None]:
        """Compares compaction hashes, newest first, until one could be checked on all members (MA36)."""
        self._logger.info("starting compact hash check", local_member_id=self._member_hex)
        hashes: Sequence[StoreHash] = yield self._hashes.compaction_hashes
        unchecked = [local for local in hashes if local.revision > self._agreed_revision]
        checked = 0
        for local in sorted(unchecked, key=lambda local: local.revision, reverse=True):
            responses: PeerResponses = yield partial(self._hashes.peer_hashes, local.revision)
            checked += 1
            result = self._find_outvoted(local, responses)
            result = result or compare_compaction(self._member.member_id, local, responses)
            self._apply_result(result)
            if result.all_equal:
                self._agreed_revision = local.revision
            if result.all_equal or result.corrupt_members:
                break
        self._logger.info("finished compaction hash check", number_of_hashes_checked=checked)

    def _apply_result(self, result: CheckResult) -> None:
        for level, msg, fields in result.log_records:
            self._logger.log(level, msg, **fields)
        for member_id in result.corrupt_members:
            self._raise_corrupt(member_id)


@dataclass(eq=False)
class MemberHashes:
    """The `StoreHashes` of a running member. Each peer is queried in a thread.

    `query_peer` takes a URL, a revision and a keyspace ID, and may block.
    """

    member: Member
    states: StateQueries
    query_peer: Callable[[str, int, int], PeerHash | str]
    call_soon_threadsafe: Callable[..., object]
    logger: Logger

    def __post_init__(self) -> None:
        self._peers: list[PeerMember] = []

    def on_members(self, state: MembershipState) -> None:
        peers = (member for member in state.members if member.ID != self.member.member_id)
        self._peers = [PeerMember(member.ID, tuple(member.peerURLs)) for member in peers]

    def local_hash(self, on_done: Callable[[PeerHash | Status], None], *, linearizable: bool) -> None:
        call = CallbackCall(lambda result: on_done(result if isinstance(result, Status) else decode_hash_reply(result)))
        self.member.calls.read(call, Op.HASH_KV, b"", LINEARIZABLE if linearizable else 0, INTERNAL_USER)

    def compaction_hashes(self, on_done: Callable[[Sequence[StoreHash]], None]) -> None:
        """See StoreHashes. Empty if apply does not respond in time."""

        def on_states(states: States) -> None:
            found: Iterable[Sequence[int]] = states.get(Process.APPLY, {}).get("compaction_hashes", ())
            on_done([StoreHash(*numbers) for numbers in found])

        self.states.query({Process.APPLY}, on_states)

    def peer_hashes(self, revision: int, on_done: Callable[[PeerResponses], None], keyspace_id: int = 0) -> None:
        """See StoreHashes. For a named keyspace, the caller logs a summary of the failures."""
        logger = None if keyspace_id else self.logger
        peers = list(self._peers)
        responses: dict[int, PeerHash | str] = {}
        if not peers:
            on_done(responses)
            return

        def on_response(member_id: int, response: PeerHash | str | Exception) -> None:
            if isinstance(response, Exception):  # a bug: crash the process, as it would in the event loop
                raise response
            responses[member_id] = response
            if len(responses) == len(peers):
                on_done(responses)

        def query_peer(url: str, revision: int) -> PeerHash | str:
            return self.query_peer(url, revision, keyspace_id)

        def work(peer: PeerMember) -> None:
            response: PeerHash | str | Exception
            try:
                response = fetch_peer_hash(self.member.member_id, peer, revision, query_peer, logger)
            except Exception as error:
                response = error
            with contextlib.suppress(RuntimeError):  # the loop is closed: shutdown does not wait for peers
                self.call_soon_threadsafe(on_response, peer.id, response)

        for peer in peers:
            threading.Thread(target=work, args=(peer,), name="hash", daemon=True).start()


def corrupt_alarm_raiser(member: Member, logger: Logger) -> Callable[[int], None]:
    """Raises CORRUPT for a member, or for the whole cluster (0)."""

    def on_result(result: bytes | Status) -> None:
        if isinstance(result, Status):  # the next check retries
            logger.warn("failed to raise the CORRUPT alarm", error=result.message)

    def raise_corrupt(member_id: int) -> None:
        logger.warn("raising the CORRUPT alarm", member_id=f"{member_id:x}")
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=AlarmType.CORRUPT)
        # A release without auth would stop at a record with a user.
        user = INTERNAL_USER if member.calls.auth_enabled else b""
        member.calls.propose(CallbackCall(on_result), Op.ALARM, request.SerializeToString(), user)

    return raise_corrupt
