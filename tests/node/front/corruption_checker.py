"""The corruption checker on a fake clock, with fake peers."""

from collections.abc import Callable, Sequence

import orjson

from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.errors import Status
from kvorum.node.corruption import PeerHash, PeerResponses, StoreHash
from kvorum.node.front.corruption_checks import CorruptionChecker
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Limits, Member
from tests.fakes import Clock
from tests.node.front.calls import make_calls

ME, OTHER, THIRD = 1, 2, 3
DATA = StoreHash(hash=7, compact_revision=3, revision=10)


class CheckerUnderTest:
    """The leader of three members whose hashes the test sets. Responses are immediate unless `held` collects them."""

    def __init__(self) -> None:
        calls = make_calls(member=ME)
        self.member = Member(ME, 1, Limits(1, 1, 1, 7.0), KeyspaceCalls(calls), leader=ME)
        self.clock = Clock()
        self.hash_result: PeerHash | Status = PeerHash(DATA, 10)
        self.compactions: Sequence[StoreHash] = ()
        self.peer_responses: dict[int, PeerResponses] = {10: {OTHER: PeerHash(DATA, 10), THIRD: PeerHash(DATA, 10)}}
        self.queries: list[object] = []
        self.accused: list[int] = []
        self.held: list[Callable[[], None]] | None = None
        self.lines: list[dict[str, object]] = []
        self.log = Logger((lambda _level, line: self.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        self.checks = CorruptionChecker(self.member, self, self.accused.append, self.log)

    def local_hash(self, done: Callable[[PeerHash | Status], None], *, linearizable: bool) -> None:
        self.queries.append("current" if linearizable else "own")
        done(self.hash_result)

    def compaction_hashes(self, done: Callable[[Sequence[StoreHash]], None]) -> None:
        self.queries.append("compactions")
        done(self.compactions)

    def peer_hashes(self, revision: int, done: Callable[[PeerResponses], None]) -> None:
        self.queries.append(revision)
        if self.held is None:
            done(self.peer_responses[revision])
        else:
            self.held.append(lambda: done(self.peer_responses[revision]))

    def take(self) -> list[object]:
        queries, self.queries = self.queries, []
        return queries

    @property
    def messages(self) -> list[object]:
        return [line["msg"] for line in self.lines]
