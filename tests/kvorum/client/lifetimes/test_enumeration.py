"""Disturbs each scenario at its first point, then at its second, and so on until it finishes undisturbed.

The default tier takes a sample of the awaits and lines, from another offset for each scenario.
`make test-full` takes all.
"""

import asyncio
import gc
import inspect
import itertools
import sys
from collections.abc import Coroutine
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

import kvorum
from kvorum import AsyncClient, Busy, Client, Unavailable
from kvorum.base.protocol.methods import IDEMPOTENT
from kvorum.base.wire.client import Channel
from kvorum.client.core import Core
from kvorum.errors import Code
from tests.kvorum.client.lifetimes.scenarios import ASYNC, BLOCKING, complete, reporting_watches
from tests.seeds import FULL
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("patient_cleanup")]

SOURCES = tuple(str(Path(kvorum.__file__).parent / package) for package in ("client", "etcd3"))


def strides(default):
    return pytest.mark.parametrize("stride", [pytest.param(1, marks=pytest.mark.full) if FULL else default])


class Point:
    def __init__(self, number):
        self.number = self._left = number
        self.place = None
        """Where the disturbance came, if it has."""

    def is_now(self, place):
        self._left -= 1
        if self._left == -1:
            self.place = place
        return self._left == -1


def at_each_point(run, kind, stride):
    for number in itertools.chain([0], itertools.count(1 + BLOCKING.index(kind) % stride, stride)):
        point = Point(number)
        try:
            run(point)
        except BaseException as error:
            error.add_note(f"disturbed at point {number}: {point.place}")
            raise
        if point.place is None:
            assert number, "the scenario has no point to disturb"
            return


class Stepped(Coroutine):
    """Calls `hook` whenever a task resumes or suspends. On resumption it may return an exception to raise there."""

    def __init__(self, coroutine, hook):
        self._coroutine, self._hook = coroutine, hook

    def send(self, value):
        return self.throw(self._hook(self._coroutine, is_resuming=True))

    def throw(self, error):
        awaited = self._coroutine.send(None) if error is None else self._coroutine.throw(error)
        self._hook(self._coroutine, is_resuming=False)
        return awaited

    def __await__(self):
        raise NotImplementedError


async def cancelled(coroutine, point, *, repeatedly):
    """Cancels it at an await of its own or of a task that works for it. anyio cancels `repeatedly`."""

    def hook(current, *, is_resuming):
        if task.done() or inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
            return None
        if point.is_now(repr(current)) or (repeatedly and point.place and current is coroutine and not is_resuming):
            if is_resuming and current is coroutine:
                return asyncio.CancelledError("by the test")  # just as the result arrives
            task.cancel("by the test")
        return None

    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda loop, inner, **options: asyncio.Task(Stepped(inner, hook), loop=loop, **options))
    task = loop.create_task(coroutine)
    try:
        await task
    except asyncio.CancelledError as error:
        if error.args != ("by the test",):
            raise
    else:
        assert point.place is None, "the cancellation was swallowed"
    finally:
        loop.set_task_factory(None)


def run_async(kind, address, admin, disturb):
    """Fails if the client reports an error to the loop, or leaves a task behind."""
    errors = []

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        db = AsyncClient(address, timeout=DEADLINE_S)
        scenario = kind(db, admin)
        with reporting_watches(scenario):
            async with asyncio.timeout(DEADLINE_S), db:
                await db.get("connect")
                await scenario.prepare()
                await disturb(scenario)
        assert scenario.is_clean()
        await scenario.eventually(lambda: len(asyncio.all_tasks()) == 1)

    asyncio.run(main())
    assert not errors


@strides(7)
@pytest.mark.parametrize("kind", ASYNC)
def test_recipe_cancelled_at_each_await_leaves_nothing_and_works_again(kind, address, admin, stride):
    async def disturb(point, scenario):
        await cancelled(scenario.use(), point, repeatedly=False)
        await scenario.verify()

    at_each_point(lambda point: run_async(kind, address, admin, partial(disturb, point)), kind, stride)


@pytest.mark.slow
@pytest.mark.rotating
@strides(7)
@pytest.mark.parametrize("kind", ASYNC)
def test_client_cancelled_from_each_await_on_cleans_up_before_it_closes(kind, address, admin, stride):
    async def use_and_close(scenario):
        async with scenario.db:
            await scenario.use()

    async def disturb(point, scenario):
        await cancelled(use_and_close(scenario), point, repeatedly=True)
        assert scenario.is_clean()

    at_each_point(lambda point: run_async(kind, address, admin, partial(disturb, point)), kind, stride)


@contextmanager
def failing_call(point, fault):
    """A rate limit rejects one call or stream, or the connection closes after a call was executed."""
    launch, call = Channel.launch, Core.call

    def rejecting(channel, request, now):
        if point.is_now(request.path):
            asyncio.get_running_loop().call_soon(channel._fail_call, request, Code.RESOURCE_EXHAUSTED, "over the limit")
        else:
            launch(channel, request, now)

    async def losing(core, method, request, **options):
        reply = await call(core, method, request, **options)
        if point.is_now(method.path):
            raise Unavailable("connection closed", Code.UNAVAILABLE, maybe_applied=method.path not in IDEMPOTENT)
        return reply

    with patch.object(Channel, "launch", rejecting) if fault == "rejected" else patch.object(Core, "call", losing):
        yield


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("fault", ["rejected", pytest.param("unanswered", marks=pytest.mark.full)])
@pytest.mark.parametrize("kind", ASYNC)
def test_recipe_failing_at_each_call_leaves_nothing_and_works_again(kind, address, admin, fault):
    async def disturb(point, scenario):
        with failing_call(point, fault):
            try:
                await scenario.db.get("any")
                await scenario.use()
            except (Busy, Unavailable) as error:
                scenario.error = error
        await scenario.verify()

    at_each_point(lambda point: run_async(kind, address, admin, partial(disturb, point)), kind, 1)


class Alarm(TimeoutError):
    """An alarm handler's usual exception, which resembles a socket's timeout."""


@contextmanager
def interrupting(point, exception):
    def trace(frame, event, _argument):
        code = frame.f_code
        if not code.co_filename.startswith(SOURCES):
            return None
        if event == "line" and point.is_now(f"{code.co_filename}:{frame.f_lineno}"):
            raise exception
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)


@pytest.mark.slow
@pytest.mark.rotating
@strides(31)
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
@pytest.mark.parametrize("kind", BLOCKING)
@pytest.mark.usefixtures("always_busy")
def test_blocking_recipe_interrupted_at_each_line_leaves_nothing_and_works_again(
    kind, address, admin, stride, monkeypatch
):
    in_finalizers = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: in_finalizers.append(unraisable.exc_value))

    def run(point):
        gc.collect(0)
        exception = (Alarm, SystemExit)[(point.number + BLOCKING.index(kind)) % 2]
        with Client(address, timeout=DEADLINE_S) as db, reporting_watches(scenario := kind(db, admin)):
            complete(scenario.prepare())
            try:
                with interrupting(point, exception):
                    complete(scenario.use())
            except exception as error:
                scenario.error = error  # its traceback keeps the interrupted frames alive
            else:
                assert point.place is None or type(in_finalizers.pop()) is exception, "the exception was swallowed"
            complete(scenario.verify())
            assert not db._pool.is_busy
            assert db.put("any", "").revision

    try:
        run(Point(-1))  # imports are not interrupted
        at_each_point(run, kind, stride)
    finally:
        gc.collect()
    for error in in_finalizers:
        raise error
