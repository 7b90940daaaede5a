"""The apply process's part of --join: it reports the store's condition to raft, and clears repaired members' alarms."""

from __future__ import annotations

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.maintenance.store_health import StoreHealth
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.link import Streams
from kvorum.pb.join_pb2 import StoreCondition
from kvorum.pb.rpc_pb2 import AlarmType


class RepairSupport(BackgroundJob):
    ticks_before_serving = False  # a store that replays its log may not have reached AuthEnable yet

    def __init__(
        self,
        machine: StateMachine,
        health: StoreHealth,
        leadership: Leadership,
        proposals: InternalProposals,
        links: Streams,
        logger: Logger,
    ) -> None:
        self._machine = machine
        self._health = health
        self._leadership = leadership
        self._proposals = proposals
        self._links = links
        self._logger = logger
        self._reported: bytes | None = None
        self._next_clear_at = 0.0

    def tick(self, now: float) -> None:
        condition = StoreCondition(
            auth_enabled=self._machine.default.users.enabled,
            damage=self._health.damage.encode(errors="replace").decode(),
            corrupt=[alarm.memberID for alarm in self._machine.default.alarms.active(AlarmType.CORRUPT)],
            applied_index=self._machine.applied_index,
        ).SerializeToString()
        if condition != self._reported:
            self._reported = condition
            self._links.send_control(Process.RAFT, Kind.STORE_CONDITION, condition)
        if self._leadership.is_leader and now >= self._next_clear_at:
            self._clear_alarms(now)

    def _clear_alarms(self, now: float) -> None:
        """Any other CORRUPT alarm stays: only an operator can tell whether its cause is gone."""
        for alarm in self._machine.default.alarms.active(AlarmType.CORRUPT):
            if alarm.memberID in self._machine.cluster.membership.join.repaired:
                self._next_clear_at = now + self._proposals.timeout_s
                self._logger.info("clearing the CORRUPT alarm of a repaired member", member_id=f"{alarm.memberID:x}")
                self._proposals.clear_alarm(alarm)
