"""The retry loop and its policies, on a clock that only the pauses move."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum import Busy, EtcdError, NoSpace, PermissionDenied, Timeout, Unavailable, errors
from kvorum.base.tenancy.limit_errors import over_limit_text
from kvorum.client import retry_loop
from kvorum.client.retry_loop import (
    FAIL_FAST,
    LOAD_TEST,
    LONG_JOB,
    MANY_READS,
    MIRROR,
    RECIPE,
    TOOL_STEP,
    WAITING_MEMBER,
    Attempts,
    with_blocking_retries,
    with_retries,
)
from kvorum.errors import Code
from kvorum.tools.source.interfaces import ReplicationError, TransientError

ERRORS = {
    "outage": Unavailable("no member", Code.UNAVAILABLE),
    "timeout": Timeout("timed out", Code.DEADLINE_EXCEEDED),
    "rate": Busy(over_limit_text("shop", "requests_per_second", 5), Code.RESOURCE_EXHAUSTED),
    "limit": Busy(over_limit_text("shop", "watches", 5), Code.RESOURCE_EXHAUSTED),
    "overload": Busy(errors.REQUEST_TOO_MANY_REQUESTS.message, errors.REQUEST_TOO_MANY_REQUESTS.code),
    "unknown": EtcdError("lost", maybe_applied=True),
    "full": NoSpace(errors.NO_SPACE.message, errors.NO_SPACE.code, maybe_applied=True),
    "denied": PermissionDenied("denied", Code.PERMISSION_DENIED),
    "transient": TransientError("source down"),
    "permanent": ReplicationError("wrong source"),
    "bug": ValueError(),
}


class Caller:
    """Fails with each of its errors, and then succeeds."""

    def __init__(self, is_blocking):
        self.is_blocking = is_blocking
        self.now_s = 0.0
        self.pauses = []

    def sleep(self, seconds):
        self.pauses.append(seconds)
        self.now_s += seconds

    def run(self, names, policy, **options):
        pending = [ERRORS[name] for name in names]

        def call():
            if pending:
                raise pending.pop(0)
            return "done"

        async def call_async():
            return call()

        async def sleep_async(seconds):
            self.sleep(seconds)

        if self.is_blocking:
            return with_blocking_retries(call, policy, **options)
        return asyncio.run(with_retries(call_async, policy, sleep=sleep_async, **options))


@pytest.fixture(params=[False, True], ids=["async", "blocking"])
def caller(request, monkeypatch):
    caller = Caller(request.param)
    monkeypatch.setattr(retry_loop, "time", SimpleNamespace(monotonic=lambda: caller.now_s, sleep=caller.sleep))
    return caller


@pytest.mark.parametrize(
    ("policy", "retried"),
    [
        (RECIPE, "outage timeout rate limit overload"),
        (MANY_READS, "rate limit overload"),
        (LOAD_TEST, "rate limit overload unknown full"),
        (LONG_JOB, "outage timeout rate overload unknown"),
        (FAIL_FAST, "rate"),
        (MIRROR, "outage timeout rate"),
        (WAITING_MEMBER, "outage timeout rate limit full"),
        (TOOL_STEP, "transient"),
    ],
)
def test_policy_retries_only_its_errors(policy, retried):
    assert [name for name, error in ERRORS.items() if Attempts(policy).pause_after(error)] == retried.split()


def test_pauses_grow_and_each_retried_error_is_reported(caller):
    reported = []
    assert caller.run(["outage"] * 7, LONG_JOB, on_retry=reported.append) == "done"
    assert caller.pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
    assert reported == [ERRORS["outage"]] * 7


def test_permanent_error_is_raised_without_a_pause_or_a_report(caller):
    reported = []
    with pytest.raises(PermissionDenied):
        caller.run(["denied"], LONG_JOB, on_retry=reported.append)
    assert not caller.pauses and not reported


def test_outage_is_counted_from_its_first_error_and_not_from_an_earlier_rate_limit(caller):
    assert caller.run(["rate"] * 100 + ["outage"] * 30, LONG_JOB) == "done"
    with pytest.raises(Unavailable):
        caller.run(["rate"] * 100 + ["outage"] * 32, LONG_JOB)


def test_last_attempt_raises_its_error(caller):
    assert caller.run(["transient"] * 4, TOOL_STEP) == "done"
    with pytest.raises(TransientError):
        caller.run(["transient"] * 5, TOOL_STEP)
    assert caller.pauses == [0.2] * 8


def test_deadline_of_the_caller_ends_the_retries(caller):
    with pytest.raises(Unavailable):
        caller.run(["outage"] * 100, MIRROR, is_expired=lambda: caller.now_s >= 2)
    assert caller.pauses == [0.5] * 4
