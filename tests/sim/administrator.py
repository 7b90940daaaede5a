"""Operator clients: membership changes, leadership transfers and alarms."""

from __future__ import annotations

from typing import Any

from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
)
from tests.sim.clients import METHODS, Client
from tests.sim.cluster import Cluster

MAX_MEMBERS = 5

METHODS.update(
    {
        MemberAddRequest: ("/etcdserverpb.Cluster/MemberAdd", MemberAddResponse),
        MemberListRequest: ("/etcdserverpb.Cluster/MemberList", MemberListResponse),
        MemberPromoteRequest: ("/etcdserverpb.Cluster/MemberPromote", MemberPromoteResponse),
        MemberRemoveRequest: ("/etcdserverpb.Cluster/MemberRemove", MemberRemoveResponse),
        MemberUpdateRequest: ("/etcdserverpb.Cluster/MemberUpdate", MemberUpdateResponse),
        AlarmRequest: ("/etcdserverpb.Maintenance/Alarm", AlarmResponse),
        MoveLeaderRequest: ("/etcdserverpb.Maintenance/MoveLeader", MoveLeaderResponse),
    }
)


class Administrator(Client):
    """Lists the members, starts the new ones, and then makes a random change."""

    def __init__(self, cluster: Cluster, number: int, *, max_members: int = MAX_MEMBERS) -> None:
        super().__init__(cluster, number)
        self._cluster = cluster
        self._max_members = max_members
        self.think_time_s = 1.0

    def send_next_request(self) -> None:
        self.send_request(MemberListRequest(linearizable=True), self._on_list, recorded=False)

    def _on_list(self, outcome: Any) -> None:
        if not isinstance(outcome, MemberListResponse):
            self.schedule_next()
            return
        for member in outcome.members:
            self._cluster.provision(member)
        request = self._choose_change(list(outcome.members))
        if request is None:
            self.schedule_next()
        else:
            self._cluster.note(0, f"requests {type(request).__name__} {request}".replace("\n", " "))
            self.send_request(request, self._on_changed, recorded=False)

    def _on_changed(self, outcome: Any) -> None:
        result = outcome.message if isinstance(outcome, Status) else type(outcome).__name__
        self._cluster.note(0, f"the membership change ends: {result}")
        self.schedule_next()

    def _choose_change(self, members: list[Member]) -> Any:
        random = self.random
        learners = [member for member in members if member.isLearner]
        draw = random.random()
        if learners and draw < 0.5:
            return MemberPromoteRequest(ID=random.choice(learners).ID)
        if draw < 0.75 and len(members) < self._max_members:
            url = f"http://added-{self.unique_value().decode()}:2380"
            return MemberAddRequest(peerURLs=[url], isLearner=random.random() < 0.6)
        if draw < 0.9 and len(members) > 1:
            return MemberRemoveRequest(ID=random.choice(members).ID)
        if draw < 0.93:
            return MemberUpdateRequest(
                ID=random.choice(members).ID, peerURLs=[f"http://{self.unique_value().decode()}:2380"]
            )
        leader = self._cluster.leader()
        if leader is not None:
            self.member = leader
            return MoveLeaderRequest(targetID=random.choice(members).ID)
        return None


class AlarmDisarmer(Client):
    """Disarms alarms periodically."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(cluster, number)
        self.think_time_s = 1.0

    def send_next_request(self) -> None:
        self.send_request(AlarmRequest(action=AlarmRequest.GET), self._on_alarms, recorded=False)

    def _on_alarms(self, outcome: Any) -> None:
        if isinstance(outcome, AlarmResponse) and outcome.alarms:
            alarm = outcome.alarms[0]
            request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            self.send_request(request, lambda _: self.schedule_next(), recorded=False)
        else:
            self.schedule_next()
