"""Periodic corruption checks: the leader compares hashes with its peers and raises CORRUPT (MA34 to MA36).

They run in the first front, which can query apply for local hashes, query the peer URLs, and propose the alarm.
`node/corruption.py` evaluates the results.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Protocol

from kvorum.durations import format_duration
from kvorum.errors import Code, Status
from kvorum.node.corruption import PeerHash, StoreHash, Told, Verdict, compare_compaction, compare_now
from kvorum.node.front.member import Member
from kvorum.node.links.frames import Process
from kvorum.node.links.hashes import decode_hash_reply
from kvorum.node.links.requests import INTERNAL_USER, LINEARIZABLE, Op
from kvorum.node.links.state import StateQueries, States
from kvorum.node.start.peer_hashes import OtherMember, ask_peer
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType, HashKVRequest
from kvorum.telemetry.log import Logger
from kvorum.timers import CallLater


class StoreHashes(Protocol):
    """The source of local and peer hashes. Each `done` is called once, possibly synchronously."""

    def own(self, done: Callable[[PeerHash | Status], None], *, is_current: bool) -> None:
        """Fetches this member's current hash. With `is_current`, the read is linearizable."""

    def of_compactions(self, done: Callable[[Sequence[StoreHash]], None]) -> None:
        """Fetches this member's compaction hashes."""

    def others(self, revision: int, done: Callable[[Told], None]) -> None:
        """Fetches all peers' hashes at a revision."""


def repeat_on_leader(member: Member, call_later: CallLater, interval_s: float, check: Callable[[], None]) -> None:
    """Runs a check periodically while this member is the leader."""

    def due() -> None:
        call_later(interval_s, due)
        if member.leader == member.member_id:
            check()

    call_later(interval_s, due)


class CorruptionChecker:
    """The leader's periodic and compaction hash checks, one of each at a time. `accuse` raises CORRUPT."""

    def __init__(self, member: Member, hashes: StoreHashes, accuse: Callable[[int], None], logger: Logger) -> None:
        self._member = member
        self._hashes = hashes
        self._raise_corrupt = accuse
        self._logger = logger
        self._compares_now = False
        self._left: list[StoreHash] | None = None  # compaction hashes still to compare; None between checks
        self._checked = 0
        self._agreed_revision = 0  # the newest compaction on which all members agree

    def start(self, call_later: CallLater, now_s: float, compactions_s: float | None) -> None:
        """Compares the data every `now_s` seconds (0: never), compactions every `compactions_s` (None: never)."""
        repeat = partial(repeat_on_leader, self._member, call_later)
        if now_s > 0:
            interval = format_duration(round(now_s * 1e9))
            self._logger.info("enabled corruption checking", local_member_id=self._name, interval=interval)
            repeat(now_s, self.compare_now)
        if compactions_s is not None:
            repeat(compactions_s, self.compare_compactions)

    @property
    def _name(self) -> str:
        return f"{self._member.member_id:x}"

    def compare_now(self) -> None:
        """Compares the current data (MA35), unless that check is in progress."""
        if self._compares_now:
            return
        self._compares_now = True

        def on_before(before: PeerHash | Status) -> None:
            if isinstance(before, PeerHash):
                self._hashes.others(before.found.revision, lambda told: on_told(before, told))
            else:
                fail(before)

        def on_told(before: PeerHash, told: Told) -> None:
            self._hashes.own(lambda after: on_after(before, told, after), is_current=True)

        def on_after(before: PeerHash, told: Told, after: PeerHash | Status) -> None:
            if isinstance(after, PeerHash):
                self._compares_now = False
                self._act(compare_now(self._member.member_id, before, told, after))
            else:
                fail(after)

        def fail(status: Status) -> None:
            self._compares_now = False
            self._logger.warn("failed to check hash KV", error=status.message)

        self._hashes.own(on_before, is_current=False)

    def compare_compactions(self) -> None:
        """Compares compaction hashes, newest first, until one could be checked on all members (MA36)."""
        if self._left is None:
            self._left = []
            self._checked = 0
            self._logger.info("starting compact hash check", local_member_id=self._name)
            self._hashes.of_compactions(self._on_compactions)

    # Methods instead of closures, which would form reference cycles that are not collected here.

    def _on_compactions(self, hashes: Sequence[StoreHash]) -> None:
        self._left = sorted(
            (own for own in hashes if own.revision > self._agreed_revision), key=lambda own: own.revision
        )
        self._compare_next()

    def _compare_next(self) -> None:
        if self._left:
            own = self._left.pop()
            self._hashes.others(own.revision, partial(self._on_told, own))
        else:
            self._left = None
            self._logger.info("finished compaction hash check", number_of_hashes_checked=self._checked)

    def _on_told(self, own: StoreHash, told: Told) -> None:
        assert self._left is not None, "nothing is compared"
        self._checked += 1
        verdict = compare_compaction(self._member.member_id, own, told)
        self._act(verdict)
        if verdict.agreed:
            self._agreed_revision = own.revision
        if verdict.agreed or verdict.accused:
            self._left.clear()
        self._compare_next()

    def _act(self, verdict: Verdict) -> None:
        for level, msg, fields in verdict.lines:
            self._logger.log(level, msg, **fields)
        for member_id in verdict.accused:
            self._raise_corrupt(member_id)


class MemberHashes:
    """The `StoreHashes` of a running member. Each peer is queried in a thread.

    `ask` takes a URL, a revision and a keyspace ID, and may block.
    """

    def __init__(
        self,
        member: Member,
        states: StateQueries,
        ask: Callable[[str, int, int], PeerHash | str],
        call_soon_threadsafe: Callable[..., object],
        logger: Logger,
    ) -> None:
        self._member = member
        self._states = states
        self._ask = ask
        self._call_soon_threadsafe = call_soon_threadsafe
        self._logger = logger
        self._peers: list[OtherMember] = []

    def on_members(self, state: MembershipState) -> None:
        """Updates the membership."""
        others = (one for one in state.members if one.ID != self._member.member_id)
        self._peers = [OtherMember(one.ID, tuple(one.peerURLs)) for one in others]

    def own(self, done: Callable[[PeerHash | Status], None], *, is_current: bool) -> None:
        """See StoreHashes."""
        body = HashKVRequest().SerializeToString()
        self._member.calls.read(_HashSink(done), 0, Op.HASH_KV, body, LINEARIZABLE if is_current else 0, INTERNAL_USER)

    def of_compactions(self, done: Callable[[Sequence[StoreHash]], None]) -> None:
        """See StoreHashes. Empty if apply does not respond in time."""

        def on_states(states: States) -> None:
            found: Iterable[Sequence[int]] = states.get(Process.APPLY, {}).get("compaction_hashes", ())
            done([StoreHash(*numbers) for numbers in found])

        self._states.query({Process.APPLY}, on_states)

    def others(self, revision: int, done: Callable[[Told], None], keyspace_id: int = 0) -> None:
        """See StoreHashes. For a named keyspace, the caller logs a summary of the failures."""
        logger = None if keyspace_id else self._logger
        peers = list(self._peers)
        told: dict[int, PeerHash | str] = {}
        if not peers:
            done(told)
            return

        def take(member_id: int, answer: PeerHash | str | Exception) -> None:
            if isinstance(answer, Exception):  # a bug: crash the process, as it would in the event loop
                raise answer
            told[member_id] = answer
            if len(told) == len(peers):
                done(told)

        def ask(url: str, revision: int) -> PeerHash | str:
            return self._ask(url, revision, keyspace_id)

        def work(peer: OtherMember) -> None:
            answer: PeerHash | str | Exception
            try:
                answer = ask_peer(self._member.member_id, peer, revision, ask, logger)
            except Exception as error:
                answer = error
            with contextlib.suppress(RuntimeError):  # the loop is closed: shutdown does not wait for peers
                self._call_soon_threadsafe(take, peer.id, answer)

        for peer in peers:
            threading.Thread(target=work, args=(peer,), name="hash", daemon=True).start()


class _HashSink:
    """The Sink for apply's HashKV response."""

    def __init__(self, done: Callable[[PeerHash | Status], None]) -> None:
        self._done = done

    def reply(self, _token: int, message: bytes) -> None:
        self._done(decode_hash_reply(message))

    def fail(self, _token: int, code: int, text: str) -> None:
        self._done(Status(Code(code), text))


class _AlarmSink:
    """A Sink that logs a failure to raise the alarm; the next check retries."""

    def __init__(self, logger: Logger) -> None:
        self._logger = logger

    def reply(self, _token: int, _message: bytes) -> None:
        pass

    def fail(self, _token: int, _code: int, text: str) -> None:
        self._logger.warn("failed to raise the CORRUPT alarm", error=text)


def raises_corrupt(member: Member, logger: Logger) -> Callable[[int], None]:
    """Raises CORRUPT for a member, or for the whole cluster (0)."""

    def accuse(member_id: int) -> None:
        logger.warn("raising the CORRUPT alarm", member_id=f"{member_id:x}")
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=AlarmType.CORRUPT)
        user = (
            INTERNAL_USER if member.calls.with_users else b""
        )  # a release without auth would stop at a record with a user
        member.calls.propose(_AlarmSink(logger), 0, Op.ALARM, request.SerializeToString(), user)

    return accuse
