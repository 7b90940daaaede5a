"""The process's record of long steps, reset and on a virtual clock."""

from kvorum.base.telemetry.long_steps import LongSteps, long_steps

WARNING = "a long step delayed other requests"
"""A busy machine can cause it in any test with real processes."""


class _Lines(list):
    def warn(self, message, **fields):
        assert message == WARNING
        self.append(fields)


def observed_steps(monkeypatch):
    """Its attribute `time` is the clock, and `lines` has the fields of the warnings."""
    fresh = LongSteps(lambda: long_steps.time)
    fresh.time, fresh.lines = 0.0, _Lines()
    fresh.log_to(fresh.lines, "test")
    monkeypatch.setattr(long_steps, "__dict__", vars(fresh))
    return long_steps
