"""Walks through a tenant's large transactions between other tenants' calls: a nested one may have 200,000 operations.

A *walk* is a generator that yields after each operation.
"""

import asyncio
from collections.abc import Callable, Generator, Iterator
from functools import cached_property, partial
from typing import Any, Final

from kvorum.base.tenancy.time_slices import Steps, TimeShare, TimeSlices
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.call import ServerCall
from kvorum.proxy.namespaces.response_filter import AdmissionPending

OPERATIONS_PER_STEP: Final = 256

MAX_WAITING_BYTES: Final = 32 << 20
"""A tenant's requests that may wait for their walk. They stay in memory even if their clients have left."""

type Walk[T] = Generator[None, None, T]


class Walks[T]:
    """One tenant's walks, which run in order. `T` is the result that the admission of a request needs."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._waiting_bytes = 0
        self._result: T | None = None
        """Set while the admission of the request that was walked is repeated."""

    @cached_property
    def _time(self) -> TimeShare:
        return TimeShare(TimeSlices(asyncio.get_running_loop().call_soon, self._now))

    def run(self, walk: Iterator[None], on_done: Callable[[], None]) -> None:
        self._time.run(_in_steps(walk, lambda _result: on_done()))

    def before_admission(self, message: bytes, walk: Walk[T]) -> AdmissionPending:
        """The exception that makes a request wait for this walk."""
        return AdmissionPending(partial(self._enqueue, len(message), walk))

    def _enqueue(self, size_bytes: int, walk: Walk[T], resume: Resume, _release: ServerCall | None) -> None:
        if self._waiting_bytes >= MAX_WAITING_BYTES:
            resume(reject(Reason.CALL_LIMIT))
            return
        self._waiting_bytes += size_bytes
        self._time.run(_in_steps(walk, partial(self._repeat_admission, size_bytes, resume)))

    def _repeat_admission(self, size_bytes: int, resume: Resume, result: T) -> None:
        self._waiting_bytes -= size_bytes
        self._result = result
        try:
            resume(None)
        finally:
            self._result = None  # The client may have left, or belong to another tenant now.

    def take_result(self) -> T | None:
        result = self._result
        self._result = None
        return result


def _in_steps(walk: Iterator[None], on_done: Callable[[Any], None]) -> Steps:
    try:
        while True:
            yield
            for _ in range(OPERATIONS_PER_STEP):
                next(walk)
    except StopIteration as finished:
        result = finished.value
    yield
    on_done(result)
