"""Work in a side thread of the event loop: order, errors and closing."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import pytest

from kvorum.base.runtime.side_thread import SideThread
from tests.waiting import DEADLINE_S


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with asyncio.Runner() as runner:
        yield runner.get_loop()


@pytest.fixture
def side(loop: asyncio.AbstractEventLoop) -> Iterator[SideThread]:
    thread = SideThread(loop)
    yield thread
    thread.close()


def test_side_thread_results_are_delivered_in_order_on_the_event_loop(
    loop: asyncio.AbstractEventLoop, side: SideThread
) -> None:
    results: list[tuple[int, bool]] = []
    loop_thread = threading.get_ident()

    async def run() -> None:
        finished = loop.create_future()
        for number in range(100):
            side.run(
                lambda number=number: (number, threading.get_ident()),  # type: ignore[misc]  # mypy: default of a lambda
                lambda result: results.append((result[0], result[1] != threading.get_ident() == loop_thread)),
            )
        side.run(lambda: None, finished.set_result)
        await asyncio.wait_for(finished, DEADLINE_S)

    loop.run_until_complete(run())
    assert results == [(number, True) for number in range(100)]


def test_event_loop_keeps_running_while_side_thread_works(loop: asyncio.AbstractEventLoop, side: SideThread) -> None:
    may_finish = threading.Event()

    async def run() -> str:
        finished: asyncio.Future[bool] = loop.create_future()
        side.run(lambda: may_finish.wait(DEADLINE_S), finished.set_result)
        other: asyncio.Future[None] = loop.create_future()
        loop.call_later(0.001, other.set_result, None)
        await other
        assert not finished.done()
        may_finish.set()
        return "in time" if await asyncio.wait_for(finished, DEADLINE_S) else "late"

    assert loop.run_until_complete(run()) == "in time"


def test_side_thread_exception_reaches_the_loop_exception_handler(
    loop: asyncio.AbstractEventLoop, side: SideThread
) -> None:
    async def run() -> object:
        seen: asyncio.Future[object] = loop.create_future()
        loop.set_exception_handler(lambda _loop, context: seen.set_result(context.get("exception")))
        side.run(lambda: [][0], lambda _result: None)
        return await asyncio.wait_for(seen, DEADLINE_S)

    assert isinstance(loop.run_until_complete(run()), IndexError)


def test_close_waits_for_running_work_and_drops_queued_work(loop: asyncio.AbstractEventLoop, side: SideThread) -> None:
    started, may_finish = threading.Event(), threading.Event()
    done: list[str] = []

    def first() -> str:
        started.set()
        assert may_finish.wait(DEADLINE_S)
        return "first"

    side.run(first, done.append)
    side.run(lambda: "second", done.append)
    assert started.wait(DEADLINE_S)
    last = side._executor.submit(lambda: None)
    last.add_done_callback(lambda _: may_finish.set())  # when `close` cancels it
    side.close()
    side.run(lambda: "third", done.append)
    loop.run_until_complete(asyncio.sleep(0))
    assert done == ["first"]


def test_close_without_work_starts_no_thread(side: SideThread) -> None:
    before = set(threading.enumerate())  # some of these may exit meanwhile
    side.close()
    side.close()
    assert set(threading.enumerate()) <= before


def test_side_thread_result_is_not_leaked_by_a_reference_cycle(
    loop: asyncio.AbstractEventLoop, side: SideThread
) -> None:

    class Page:
        pass

    async def run() -> None:
        finished: Future[None] = Future()
        side.run(Page, lambda _page: finished.set_result(None))
        await asyncio.wait_for(asyncio.wrap_future(finished), DEADLINE_S)

    gc.collect()
    gc.disable()
    try:
        loop.run_until_complete(run())
        side.close()  # until the thread has returned it may hold its last result
        leaked: list[Any] = [candidate for candidate in gc.get_objects() if isinstance(candidate, Page)]
        assert not leaked
    finally:
        gc.enable()
