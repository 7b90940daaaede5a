"""Named keyspaces in a simulated cluster, each with its own history, and the clients that make members park."""

from __future__ import annotations

from math import inf

from kvorum.base.protocol import methods
from kvorum.errors import Status
from kvorum.node.apply.machine.alarms import ALL_KEYSPACES
from kvorum.pb.operator_pb2 import Catalog, ChangeRequest, CreateRequest, Description, ListRequest
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from tests.linearizability.history import History, Operation, Request
from tests.sim.clients import END, KEYS, METHODS, PREFIX, Client, ClusterView, KvClient, Outcome
from tests.sim.cluster import Cluster, InvariantViolation
from tests.sim.lease_clients import LeaseClient
from tests.sim.member import SimulatedMember

METHODS[CreateRequest] = (methods.OPERATOR_CREATE, Description)
METHODS[ChangeRequest] = (methods.OPERATOR_CHANGE, Description)
METHODS[ListRequest] = (methods.OPERATOR_LIST, Catalog)

TIMEOUT_S = 60.0


class Tenant:
    """The ClusterView of a named keyspace. The `number`th one gets this ID, if they are created in that order."""

    def __init__(self, cluster: Cluster, number: int, **settings: int) -> None:
        self._cluster = cluster
        settings = {"weight": min(number, 2), **settings}
        self.request = CreateRequest(name=f"t{number}", nonce=number, lineage=1, settings=settings)
        self.keyspace_id = number << 32 | number
        self.scheduler = cluster.scheduler
        self.pending: dict[int, Operation] = {}

    @property
    def history(self) -> History:
        return self._cluster.histories[self.keyspace_id]

    @property
    def clients_active(self) -> bool:
        return self._cluster.clients_active

    def live_members(self) -> list[SimulatedMember]:
        return self._cluster.live_members()

    def clients(self) -> list[Client]:
        return [KvClient(self, 1), BulkClient(self, 2), LeaseClient(self, 100)]

    def create(self) -> None:
        deadline_s = self.scheduler.now_s + TIMEOUT_S
        while True:
            entries = [
                [one.id for one in member.generation.machine.keyspaces.named.values() if one.name == self.request.name]
                for member in self.live_members()
            ]
            if all(entries):
                self.keyspace_id = entries[0][0]
                return
            if self.scheduler.now_s > deadline_s:
                raise InvariantViolation("a keyspace cannot be created")
            _call(self._cluster, self.request)

    def check_put_succeeds(self) -> None:
        """After the operator has lifted the quota. The put also advances the store to every watch's start revision."""
        deadline_s = self.scheduler.now_s + TIMEOUT_S
        while not _call(self, PutRequest(key=KEYS[0], value=b"%f" % self.scheduler.now_s), recorded=True):
            if self.scheduler.now_s > deadline_s:
                raise InvariantViolation("a tenant's put does not succeed without faults")
            if (leader := self._cluster.leader()) is not None:
                keyspace = leader.generation.machine.keyspaces.named[self.keyspace_id]
                for alarm in keyspace.alarms.active():
                    _call(self, ChangeRequest(action="UPDATE", id=keyspace.id, version=keyspace.replica.entry.version))
                    _call(self, AlarmRequest(action="DEACTIVATE", alarm=alarm.alarm, memberID=alarm.memberID))


class CatalogClient(Client):
    """The operator: changes the tenants' weights and quotas, and creates, fills and deletes a scratch keyspace."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(cluster, number)
        self._cluster = cluster

    def send_next_request(self) -> None:
        self.send_request(ListRequest(), self._on_catalog, recorded=False)

    def _on_catalog(self, catalog: Outcome) -> None:
        random = self.random
        entries = [one.entry for one in catalog.keyspaces] if isinstance(catalog, Catalog) else []
        if not entries or (len(entries) < 3 and random.random() < 0.3):
            request = CreateRequest(name="scratch", nonce=random.randrange(1, 1 << 31), lineage=1)
            self.send_request(request, self._on_done, recorded=False)
            return
        entry = random.choice(entries)
        view = Tenant(self._cluster, 0)
        view.keyspace_id = entry.id
        settings = {"weight": random.randint(1, 3), "quota_bytes": random.choice((0, 0, 0, 3_000, 1 << 20))}
        change = ChangeRequest(action="UPDATE", id=entry.id, version=entry.version, settings=settings)
        if entry.name == "scratch":
            puts = [RequestOp(request_put=PutRequest(key=key, value=self.unique_value())) for key in KEYS]
            for request in (TxnRequest(success=puts), AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=1)):
                Client(view, self.number).send_request(request, lambda _: None, recorded=False)
            if random.random() < 0.5:
                change.action = ChangeRequest.DELETE
                change.ClearField("settings")
        Client(view, self.number).send_request(change, self._on_done, recorded=False)

    def _on_done(self, _outcome: Outcome) -> None:
        self.scheduler.call_after(0.1, self.schedule_next)


class BulkClient(KvClient):
    """Requests with many operations or keys, which take several steps."""

    def _random_request(self) -> Request:
        random = self.random
        draw = random.random()
        puts = [
            RequestOp(request_put=PutRequest(key=key, value=self.unique_value(), prev_kv=random.random() < 0.3))
            for key in KEYS
        ]
        compare = Compare(key=PREFIX, range_end=END, target="VERSION", result="LESS", version=random.choice((3, 99)))
        listing = RequestOp(request_range=RangeRequest(key=PREFIX, range_end=END, sort_order="DESCEND", limit=5))
        if draw < 0.3:
            return TxnRequest(success=[*puts[:5], listing, *puts[5:]])
        if draw < 0.45:
            return DeleteRangeRequest(key=PREFIX, range_end=END, prev_kv=random.random() < 0.5)
        if draw < 0.8:
            delete = RequestOp(request_delete_range=DeleteRangeRequest(key=KEYS[3], range_end=END, prev_kv=True))
            nested = RequestOp(request_txn=TxnRequest(compare=[compare], success=[puts[1], delete], failure=[listing]))
            return TxnRequest(compare=[compare], success=[puts[0], nested, listing, puts[2]], failure=[puts[0], delete])
        return TxnRequest(compare=[compare], success=[listing], failure=[listing, listing])


class AlarmRaiser(Client):
    """Briefly raises the alarms that stop all keyspaces."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(cluster, number)
        self._cluster = cluster

    def send_next_request(self) -> None:
        alarm = self.random.choice(("NOSPACE", "CORRUPT"))
        generations = [member.generation for member in self._cluster.live_members()]
        self._cluster.alarms_while_parked += any(generation.machine.parking.queues for generation in generations)

        def disarm(_outcome: object) -> None:
            request = AlarmRequest(action="DEACTIVATE", alarm=alarm, memberID=ALL_KEYSPACES)
            self.send_request(request, lambda _: self.scheduler.call_after(0.3, self.schedule_next), recorded=False)

        self.send_request(AlarmRequest(action="ACTIVATE", alarm=alarm, memberID=ALL_KEYSPACES), disarm, recorded=False)


def disarm_shared_alarms(cluster: Cluster) -> None:
    """Leases do not expire under CORRUPT."""
    deadline_s = cluster.scheduler.now_s + TIMEOUT_S
    for alarm in ("CORRUPT", "NOSPACE"):
        while not _call(cluster, AlarmRequest(action="DEACTIVATE", alarm=alarm, memberID=ALL_KEYSPACES)):
            if cluster.scheduler.now_s > deadline_s:
                raise InvariantViolation("an alarm cannot be disarmed")


def _call(view: ClusterView, request: object, *, recorded: bool = False) -> bool:
    """Runs the simulation until the call has ended, and returns whether it has succeeded."""
    outcomes: list[object] = []
    Client(view, 3000).send_request(request, outcomes.append, recorded=recorded)
    view.scheduler.run_until(inf, lambda: bool(outcomes))
    view.scheduler.run_until(view.scheduler.now_s + 0.1)
    return outcomes[0] is not None and not isinstance(outcomes[0], Status)
