"""Warns when v3 requires authentication and the v2 API does not."""

from __future__ import annotations

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.scheduler import BackgroundJob


class OpenV2Warning(BackgroundJob):
    ticks_before_serving = False

    def __init__(self, machine: StateMachine, logger: Logger) -> None:
        self._machine = machine
        self._logger = logger
        self._was_open = False

    def tick(self, now: float) -> None:
        is_open = self._machine.default.users.enabled and not self._machine.cluster.load_v2().accounts.enabled
        if is_open and not self._was_open:
            self._logger.warn("v3 authentication is enabled, but the v2 API is open: enable v2 authentication too")
        self._was_open = is_open
