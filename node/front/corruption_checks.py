"""The leader compares its data with the other members' now and then, and accuses whoever differs (MA34 to MA36).

The first front does it, since it can ask everybody: apply for this member's hashes, the other members for theirs on
their peer URLs, and raft to log the alarm. What the answers mean is decided in `node/corruption.py`.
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
from kvorum.node.links.requests import LINEARIZABLE, OWN, Op
from kvorum.node.links.state import StateQueries, States
from kvorum.node.start.peer_hashes import Ask, OtherMember, ask_peer
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType, HashKVRequest, HashKVResponse
from kvorum.telemetry.log import Logger
from kvorum.timers import CallLater


class StoreHashes(Protocol):
    """Where hashes come from. Each `done` is called once, at once or in a later turn of the loop."""

    def own(self, done: Callable[[PeerHash | Status], None], *, is_current: bool) -> None:
        """This member's at its revision. `is_current`: that holds all that was executed anywhere until now."""

    def of_compactions(self, done: Callable[[Sequence[StoreHash]], None]) -> None:
        """Those that this member took when it was compacted."""

    def others(self, revision: int, done: Callable[[Told], None]) -> None:
        """Those of all other members at a revision."""


class CorruptionChecker:
    """Both kinds of comparison, each one at a time, while this member leads. `accuse` raises CORRUPT for a member."""

    def __init__(self, member: Member, hashes: StoreHashes, accuse: Callable[[int], None], logger: Logger) -> None:
        self._member = member
        self._hashes = hashes
        self._accuse = accuse
        self._logger = logger
        self._compares_now = False
        self._left: list[StoreHash] | None = None  # hashes of compactions still to be compared; None: it is not time
        self._checked = 0
        self._agreed_revision = 0  # the newest compaction of which all members have the same hash

    def start(self, call_later: CallLater, now_s: float, compactions_s: float | None) -> None:
        """Compares the data every `now_s` seconds (0: never), compactions every `compactions_s` (None: never)."""

        def repeat(interval_s: float, check: Callable[[], None]) -> None:
            def due() -> None:
                call_later(interval_s, due)
                if self._member.leader == self._member.member_id:
                    check()

            call_later(interval_s, due)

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
        """Compares the data as it is (MA35), unless that is under way."""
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
        """Compares the hashes of compactions, the newest first, until all members could be asked of one (MA36)."""
        if self._left is None:
            self._left = []
            self._checked = 0
            self._logger.info("starting compact hash check", local_member_id=self._name)
            self._hashes.of_compactions(self._on_compactions)

    # Methods and no closures: these would refer to each other, and nobody collects cycles here.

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
            self._accuse(member_id)


class MemberHashes:
    """`StoreHashes` of a running member. `call_soon_threadsafe` is the loop's: each member is asked in a thread.

    `ask` is given an URL and a revision, and may block.
    """

    def __init__(
        self,
        member: Member,
        states: StateQueries,
        ask: Ask,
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
        """The log says so of the members."""
        others = (one for one in state.members if one.ID != self._member.member_id)
        self._peers = [OtherMember(one.ID, tuple(one.peerURLs)) for one in others]

    def own(self, done: Callable[[PeerHash | Status], None], *, is_current: bool) -> None:
        """See StoreHashes."""
        body = HashKVRequest().SerializeToString()
        self._member.calls.read(_HashSink(done), 0, Op.HASH_KV, body, LINEARIZABLE if is_current else 0, OWN)

    def of_compactions(self, done: Callable[[Sequence[StoreHash]], None]) -> None:
        """See StoreHashes. An apply process that does not answer in time has none."""

        def on_states(states: States) -> None:
            found: Iterable[Sequence[int]] = states.get(Process.APPLY, {}).get("compaction_hashes", ())
            done([StoreHash(*numbers) for numbers in found])

        self._states.ask({Process.APPLY}, on_states)

    def others(self, revision: int, done: Callable[[Told], None]) -> None:
        """See StoreHashes."""
        peers = list(self._peers)
        told: dict[int, PeerHash | str] = {}
        if not peers:
            done(told)
            return

        def take(member_id: int, answer: PeerHash | str | Exception) -> None:
            if isinstance(answer, Exception):  # a fault of ours: it ends the process, as in the loop itself
                raise answer
            told[member_id] = answer
            if len(told) == len(peers):
                done(told)

        def work(peer: OtherMember) -> None:
            answer: PeerHash | str | Exception
            try:
                answer = ask_peer(self._member.member_id, peer, revision, self._ask, self._logger)
            except Exception as error:
                answer = error
            with contextlib.suppress(RuntimeError):  # the loop is closed: the member stops, and waits for no peer
                self._call_soon_threadsafe(take, peer.id, answer)

        for peer in peers:
            threading.Thread(target=work, args=(peer,), name="hash", daemon=True).start()


class _HashSink:
    """Where apply's answer goes."""

    def __init__(self, done: Callable[[PeerHash | Status], None]) -> None:
        self._done = done

    def reply(self, _token: int, message: bytes) -> None:
        reply = HashKVResponse.FromString(message)
        self._done(PeerHash(StoreHash(reply.hash, reply.compact_revision, reply.hash_revision), reply.header.revision))

    def fail(self, _token: int, code: int, text: str) -> None:
        self._done(Status(Code(code), text))


class _AlarmSink:
    """Says in the log what became of an alarm that could not be raised: the next comparison tries again."""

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
        user = OWN if member.calls.with_users else b""  # a release that knows no users stops at a request that has one
        member.calls.propose(_AlarmSink(logger), 0, Op.ALARM, request.SerializeToString(), user)

    return accuse
