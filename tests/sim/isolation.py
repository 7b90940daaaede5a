"""Three invariants, checked while one member is stuck in a long write that the others have finished.

- A lease does not expire while its renewals reach a member in time, even behind a keep-alive that has to wait.
- A keyspace exceeds its quota by a bounded number of writes.
- A neighbour's or the operator's call finishes within a bounded number of the long write's steps.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb.operator_pb2 import ChangeRequest, ListRequest
from kvorum.pb.relay_pb2 import RelayedRenewalRequest, RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AuthRoleAddRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
)
from tests.sim.clients import Client, ClusterView, Outcome, client_latency_s
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.front import SimulatedStream
from tests.sim.member import Generation, SimulatedMember
from tests.sim.tenants import Tenant

LONG_WRITE_S = 6.0
STEP_S = 0.01
MAX_STEPS = 100
"""A sixth of the long write. A call takes a few steps, unless the leader has to repeat a message."""

TTL_S = 3
HELD, REVOKED = 1, 2

VALUE_BYTES = 500
QUOTA_BYTES = 10 * VALUE_BYTES
MAX_EXCESS_WRITES = 10
"""One client writes while the follower's confirmation and the alarm are committed, and again if either is rejected."""


class _LongWrite:
    """Parks the requests of these keyspaces at one member, and lets their steps make no progress."""

    def __init__(self, generation: Generation, keyspace_ids: list[int]) -> None:
        self.steps = 0
        machine, scheduler = generation.machine, generation.scheduler
        keyspaces = [machine.keyspaces.named.get(keyspace_id, machine.default) for keyspace_id in keyspace_ids]
        step_parked_requests, is_spent = machine.step_parked_requests, machine.shares.is_spent
        self.until_s = scheduler.now_s + LONG_WRITE_S

        def is_stuck(keyspace: Any) -> bool:
            return keyspace in keyspaces and scheduler.now_s < self.until_s

        def step(keyspace: Any) -> None:
            if is_stuck(keyspace):
                self.steps += 1
                scheduler.elapsed_s += STEP_S
                machine.shares.charge(keyspace, STEP_S)
            else:
                step_parked_requests(keyspace)

        machine.step_parked_requests = step
        machine.shares.is_spent = lambda keyspace: is_stuck(keyspace) or is_spent(keyspace)


class _ClientOf(Client):
    """Calls only one member."""

    def __init__(self, view: ClusterView, member: SimulatedMember) -> None:
        super().__init__(view, 3100)
        self._only_member = member

    def pick_generation(self) -> Generation | None:
        return self._only_member.generation

    def send(self, request: object, done: Callable[[Any], None] = lambda _outcome: None) -> None:
        self.send_request(request, done, recorded=False)

    def call(self, request: object, is_overdue: Callable[[], bool]) -> Outcome:
        """Repeats the request while one of the simulation's low limits rejects it. Returns None once it is overdue."""
        while True:
            outcomes: list[Outcome] = []
            self.send(request, outcomes.append)
            self.scheduler.run_until(inf, lambda outcomes=outcomes: bool(outcomes) or is_overdue())
            if outcomes != [errors.REQUEST_TOO_MANY_REQUESTS]:
                return outcomes[0] if outcomes else None


class _Proxy:
    """Renews HELD with one request in flight, on a stream that begins with a keep-alive for REVOKED.

    Without numbers, as from an earlier release, the responses are in order.
    """

    def __init__(self, tenant: Tenant, member: SimulatedMember, *, is_numbered: bool) -> None:
        self._tenant, self._is_numbered = tenant, is_numbered
        self._front = member.generation.fronts[0]
        self._stream: SimulatedStream | None = None
        self._is_in_flight = self.is_stopped = False
        self.renewed_at_s = 0.0
        self._renew()

    def _renew(self) -> None:
        if not self.is_stopped:
            self._tenant.scheduler.call_after(0.5, self._renew)
            self._front.worker.post(self._send)

    def _send(self) -> None:
        lease_ids = [] if self._is_in_flight else [HELD]
        if self._stream is None:
            self._stream = self._front.open_stream("LeaseKeepAlive", self, self._tenant.keyspace_id)
            lease_ids = [REVOKED, HELD]
        self._is_in_flight = True
        for lease_id in lease_ids:
            request = RelayedRenewalRequest(ID=lease_id, number=lease_id if self._is_numbered else 0)
            self._stream.receive(request.SerializeToString())

    def read_delay_s(self) -> float:
        return client_latency_s(self._tenant.scheduler)

    def on_response(self, message: bytes) -> None:
        response = RelayedRenewalResponse.FromString(message)
        if response.ID == HELD and not self.is_stopped:
            if response.TTL <= 0:
                raise InvariantViolation("a lease expired although its renewals arrived in time")
            self._is_in_flight, self.renewed_at_s = False, self._tenant.scheduler.now_s

    def on_end(self, _code: int, _text: str) -> None:
        self._stream = None


def check_isolation(cluster: Cluster) -> None:
    """The cluster must be settled. Raises InvariantViolation."""
    scheduler, random = cluster.scheduler, cluster.scheduler.random
    voters = [cluster.members[member.ID] for member in cluster.membership().values() if not member.isLearner]
    slow = cluster.leader() if random.random() < 0.7 else random.choice(voters)
    fast = random.choice([member for member in voters if member is not slow] or voters)
    noisy, quiet = Tenant(cluster, 101, quota_bytes=QUOTA_BYTES), Tenant(cluster, 102)
    noisy.create()
    quiet.create()
    tenant = _ClientOf(noisy, fast)
    for lease_id, ttl_s in ((REVOKED, 60), (HELD, TTL_S)):
        if not isinstance(tenant.call(LeaseGrantRequest(ID=lease_id, TTL=ttl_s), lambda: False), LeaseGrantResponse):
            raise InvariantViolation("a lease cannot be granted without faults")

    # If the slow member has not applied the grant yet, it parks that too, and the renewals rightly wait for it.
    keyspace = slow.generation.machine.keyspaces.named.get(noisy.keyspace_id)
    is_granted = keyspace is not None and keyspace.lessor.exists(HELD)
    cluster.note(slow.id, "begins a long write")
    long_write = _LongWrite(slow.generation, [0, noisy.keyspace_id])
    tenant.send(LeaseRevokeRequest(ID=REVOKED))
    tenant.send(AlarmRequest(action="ACTIVATE", alarm="NONE"))
    _ClientOf(cluster, fast).send(AuthRoleAddRequest(name="parked"))
    scheduler.run_until(scheduler.now_s + 0.3)
    is_numbered = random.random() < 0.5
    proxy = _Proxy(noisy, random.choice(voters), is_numbered=is_numbered)

    def fill(_outcome: object = None) -> None:
        if scheduler.now_s < long_write.until_s:
            scheduler.call_after(0.05, lambda: tenant.send(PutRequest(key=b"k", value=bytes(VALUE_BYTES)), fill))

    fill()
    scheduler.run_until(long_write.until_s - 2.5)
    limit = ChangeRequest(action="UPDATE", id=noisy.keyspace_id, version=1, settings={"quota_bytes": QUOTA_BYTES + 1})
    calls = [(quiet, PutRequest(key=b"k")), (quiet, RangeRequest(key=b"k")), (cluster, ListRequest()), (noisy, limit)]
    for view, request in calls:
        _check_finishes(_ClientOf(view, slow), request, long_write)
    if is_numbered and is_granted and proxy.renewed_at_s < scheduler.now_s - 1.5:
        raise InvariantViolation("a keep-alive that has to wait delays the responses to others")

    scheduler.run_until(long_write.until_s)
    if not scheduler.run_until(scheduler.now_s + 30, lambda: proxy.renewed_at_s > long_write.until_s + TTL_S):
        raise InvariantViolation("a lease cannot be renewed after a long write")
    proxy.is_stopped = True
    used_bytes = fast.generation.machine.keyspaces.named[noisy.keyspace_id].used_bytes
    if used_bytes > QUOTA_BYTES + MAX_EXCESS_WRITES * VALUE_BYTES:
        raise InvariantViolation(f"a keyspace with a quota of {QUOTA_BYTES} bytes has {used_bytes}")
    tenant.call(LeaseRevokeRequest(ID=HELD), lambda: False)


def _check_finishes(client: _ClientOf, request: object, long_write: _LongWrite) -> None:
    last_step = long_write.steps + MAX_STEPS
    outcome = client.call(request, lambda: long_write.steps > last_step or client.scheduler.now_s > long_write.until_s)
    if outcome is None or isinstance(outcome, Status):
        raise InvariantViolation(f"a {type(request).__name__} waits for a long write in another keyspace: {outcome}")
