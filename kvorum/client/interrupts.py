"""Support for operations whose caller is cancelled, or interrupted by a signal handler's exception."""

import os
from collections.abc import Callable
from typing import Self


class Undo:
    """Gives back the resources of one operation if its caller never receives them.

    The operation adds a step before it takes each resource. Steps run in the event loop and do not wait, so a second
    cancellation cannot stop them. As a context manager, it runs them if the block raises.
    """

    def __init__(self, *steps: Callable[[], object]) -> None:
        self._steps = list(steps)
        self._has_run = False
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the resources belong to a parent process."""
        return self._pid != os.getpid()

    @property
    def has_steps(self) -> bool:
        return bool(self._steps)

    def add(self, step: Callable[[], object]) -> None:
        self._steps.append(step)
        if self._has_run:  # the caller did not wait for the operation's cancellation
            self.run()

    def run(self) -> list[object]:
        """Runs each step once, the last one first. Returns their results, which include the tasks that they started."""
        self._has_run = True
        steps, self._steps = self._steps, []
        return [] if self.is_inherited else [step() for step in reversed(steps)]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None and kind is not GeneratorExit:  # a coroutine that is collected has no event loop
            self.run()


def reraise_from_signal(error: BaseException) -> None:
    """Raises the error again if a signal handler raised it. Alarm handlers often raise TimeoutError, which must not
    pass for a socket's. A handler is recognized by its argument: the frame that it interrupted."""
    outer = error.__traceback__
    while outer is not None and (inner := outer.tb_next) is not None:
        for value in inner.tb_frame.f_locals.values():
            if value is outer.tb_frame or (type(value) is tuple and value and value[-1] is outer.tb_frame):
                raise error
        outer = inner
