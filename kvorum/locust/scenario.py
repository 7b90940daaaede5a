"""Defines the base classes of *scenarios*: load tests that also check whether responses and events are correct.

`Scenario` is the state that one process's users share, `Calls` makes a user's checked calls, and `ScenarioUser` is such
a user. A write names its *group*, the key range whose watchers must receive it. A *violation* fails the test: a
response older than the *floor* (the highest revision known when its call began), or an event or response that is still
missing at the end. Calls stay under the test's own prefix, and delete only the keys and leases that a scenario names.
"""

from __future__ import annotations

import math
import secrets
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from google.protobuf.message import Message
from locust.env import Environment

from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.client import api
from kvorum.client.calls.lease import new_lease_id
from kvorum.errors import Code
from kvorum.locust.checks import AckedWrites, Expectation, RevisionFloor, Violation, ViolationKind, WatchCheck
from kvorum.locust.client import ReportingClient, created_revision
from kvorum.locust.report import log
from kvorum.locust.run import Run
from kvorum.locust.settings import Target
from kvorum.locust.timing import SharedClock
from kvorum.locust.user import User
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.locust.streams import Stream


_LOGGED_VIOLATIONS: Final = 20
_RETRY_S: Final = 1.0
_MAX_TXN_PUTS: Final = 100
_MAX_TXN_BYTES: Final = 512 * 1024


def range_end(prefix: bytes) -> bytes:
    return end_of_prefix(prefix) if prefix else FROM_KEY


def filler(size_bytes: int) -> bytes:
    return b"." * size_bytes


class Scenario(Run):
    """A `Run` that tracks the floor, the acknowledged writes and its users' streams.

    A stream stays in `streams` unless its user stops early, so that the phase CHECK can wait for its events.
    """

    def __init__(self, environment: Environment, target: Target, clock: SharedClock) -> None:
        super().__init__(environment, target, clock)
        self.floor = RevisionFloor()
        self.acked: defaultdict[bytes, AckedWrites] = defaultdict(AckedWrites)
        """The writes of all workers, by the name of their watched range."""
        self.streams: defaultdict[ReportingClient, list[Stream]] = defaultdict(list)
        self._violations = 0

    def prepare(self) -> None:
        """Writes nothing: a scenario starts without data, unless it overrides this."""

    def populate(self, keys: Sequence[bytes], value_bytes: int) -> None:
        """Writes these keys with filler values, in transactions of a limited size."""
        calls = Calls(self, self.connect())
        count = max(1, min(_MAX_TXN_PUTS, _MAX_TXN_BYTES // (len(keys[0]) + value_bytes)))
        for first in range(0, len(keys), count):
            puts = [rpc.PutRequest(key=key, value=filler(value_bytes)) for key in keys[first : first + count]]
            calls.txn(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts]), "Txn (prepare)")

    def on_write(self, revision: int, sent_at: float, group: bytes | None) -> None:
        super().on_write(revision, sent_at, group)
        self.floor.advance(revision)
        if group is not None:
            self.acked[group].add(revision)

    def report(self, name: str, violations: Iterable[Violation]) -> None:
        """Fails the run for each violation, and logs the details of the first few."""
        for violation in violations:
            self._violations += 1
            if self._violations <= _LOGGED_VIOLATIONS:
                log.error("%s: %s: %s", name, violation.kind.value, violation.detail)
            self.reporter.fail(name, violation.kind.value)

    def violated(self, name: str, kind: ViolationKind, detail: str) -> None:
        self.report(name, [Violation(kind, detail)])

    def check(self) -> None:
        streams = [stream for streams in self.streams.values() for stream in streams]
        expectations: list[tuple[str, Expectation]] = [item for stream in streams for item in stream.expectations()]
        self.wait(lambda: all(expectation.is_complete for _, expectation in expectations))
        for name, expectation in expectations:
            if self.is_interrupted and not expectation.is_complete:  # the signal may have stopped the servers too
                self.reporter.fail(name, "the run was interrupted before all events and responses had arrived")
            else:
                self.report(name, expectation.finish())
        for stream in streams:
            stream.close()

    def on_user_stopped(self, client: ReportingClient) -> None:
        for stream in self.streams.pop(client, ()):
            stream.close()
        super().on_user_stopped(client)


class Calls:
    """A user's raw calls, under names of the scenario's choice. A failed call aborts the task.

    A linearizable response must not be older than any response that this process knew of when the call began. A write's
    `group` names the range whose watchers must receive it.
    """

    def __init__(self, run: Scenario, client: ReportingClient) -> None:
        self._run = run
        self._core = client.core
        self.rejection: Code | None = None
        """An expected error, which is counted separately, and is neither retried nor a failure."""

    def put(self, request: rpc.PutRequest, name: str = "Put", group: bytes | None = None) -> rpc.PutResponse:
        return self._call(name, api.PUT, request, group)

    def range(self, request: rpc.RangeRequest, name: str = "Range") -> rpc.RangeResponse:
        return self._call(name, api.RANGE, request, is_checked=not request.serializable)

    def delete(self, key: bytes, group: bytes) -> None:
        self._call("DeleteRange", api.DELETE_RANGE, rpc.DeleteRangeRequest(key=key), group)

    def txn(self, request: rpc.TxnRequest, name: str, group: bytes | None = None) -> rpc.TxnResponse:
        return self._call(name, api.TXN, request, group)

    def grant(self, ttl_s: int) -> rpc.LeaseGrantResponse:
        request = rpc.LeaseGrantRequest(TTL=ttl_s, ID=new_lease_id())
        return self._call("LeaseGrant", api.LEASE_GRANT, request, is_checked=False)

    def revoke(self, lease_id: int, group: bytes) -> None:
        """Revokes a lease that has a key."""
        self._call("LeaseRevoke", api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease_id), group)

    def list(self, prefix: bytes, name: str = "Range (list)") -> rpc.RangeResponse:
        """Returns all keys with `prefix`, at one revision."""
        return self.range(rpc.RangeRequest(key=prefix, range_end=range_end(prefix)), name)

    def list_for_watch(self, prefix: bytes, group: bytes, name: str = "Range (list)") -> WatchCheck:
        """Lists a prefix, and returns the check for a watch that starts after the list."""
        listed = self.list(prefix, name)
        return WatchCheck(f"watch of {prefix!r}", listed.header.revision, listed.kvs, self._run.acked[group])

    def _call[Q: Message, R: Message](
        self, name: str, method: api.Method[Q, R], request: Q, group: bytes | None = None, *, is_checked: bool = True
    ) -> R:
        run = self._run
        floor = run.floor.begin()
        reply: Any = run.runner.run(self._call_in_loop(name, method, request, group))
        if is_checked:
            wrote = created_revision(reply) or isinstance(reply, rpc.LeaseRevokeResponse)
            run.report(name, run.floor.end(name, floor, reply.header.revision, wrote=wrote))
        return reply  # type: ignore[no-any-return]

    async def _call_in_loop[Q: Message, R: Message](
        self, name: str, method: api.Method[Q, R], request: Q, group: bytes | None
    ) -> R:
        endpoint = None if self.rejection is None else self._core.current_endpoint  # such a call is not retried
        return await self._core.call_as(name, method, request, endpoint=endpoint, group=group, rejection=self.rejection)


class ScenarioUser(User):
    abstract = True
    _max_first_task_s = math.inf

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.load = cast(Scenario, self._run)
        self.calls = Calls(self.load, self.client)
        self.name = secrets.token_hex(6).encode()
        """A random name that is unique among the users of all workers."""


class WatchingUser(ScenarioUser):
    """A user whose one task lasts for the whole run, so that --user-rate requests nothing of it."""

    abstract = True

    def _requested_rate(self) -> float:
        return 0.0

    def wait_time(self) -> float:
        """Returns the delay before the task is retried, after a call has failed."""
        return _RETRY_S
