"""Warns when v3 requires authentication and the v2 API does not."""

from __future__ import annotations

from typing import Final

from kvorum.base.protocol.v2_exposure import Exposure
from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.scheduler import BackgroundJob

_WARNINGS: Final = {
    Exposure.GUEST: "v3 authentication is enabled, but the v2 API is open: restrict the v2 role guest",
    Exposure.IN_USE: "v3 authentication is enabled, but the v2 API is open: enable v2 authentication too",
    Exposure.UNUSED: "v3 authentication is enabled, so v2 keys are denied: enable v2 authentication too",
}


class OpenV2Warning(BackgroundJob):
    ticks_before_serving = False

    def __init__(self, machine: StateMachine, logger: Logger) -> None:
        self._machine = machine
        self._logger = logger
        self._reported = Exposure.NONE

    def tick(self, now: float) -> None:
        exposure = Exposure.NONE
        if self._machine.default.users.enabled:
            exposure = self._machine.cluster.load_v2().guarded_exposure()
        if exposure not in (self._reported, Exposure.NONE):
            self._logger.warn(_WARNINGS[exposure])
        self._reported = exposure
