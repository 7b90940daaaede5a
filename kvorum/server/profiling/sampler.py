"""Samples the Python stack of the main thread, from inside the process, so that no ptrace permission is needed.

A timer on the thread's CPU clock sends it a signal. A sampling thread would instead get the GIL mostly at system calls,
and attribute the time to those.
"""

import ctypes
import errno
import os
import signal
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from opcode import opmap
from types import FrameType
from typing import Final

from kvorum.base.runtime.cpus import main_thread_cpu_clock

PERIOD_NS: Final = 10_000_000
MAX_DEPTH: Final = 64

SIGNAL: Final = signal.SIGURG
"""Unlike SIGPROF, it is ignored by default, so one that arrives while the interpreter exits is harmless."""

_SIGEV_THREAD_ID: Final = 4
_SIGEVENT_BYTES: Final = 64
_RESUME: Final = opmap["RESUME"]

Frame = tuple[str, str, int]
"""The function, its file and the line."""

Stack = tuple[Frame, ...]
"""The innermost frame comes first."""


class StackSampler:
    """Create it in the main thread. Stacks end before `base`, which omits the start-up code that all of them share."""

    def __init__(self, base: FrameType | None) -> None:
        self._base = base
        self._thread_id = threading.get_native_id()
        self._clock = main_thread_cpu_clock()
        self._samples: list[tuple[Stack, int]] | None = None
        self._stacks: dict[Stack, Stack] = {}
        self._sampled_until_ns = 0
        self._is_in_handler = False
        signal.signal(SIGNAL, self._on_signal)
        signal.siginterrupt(SIGNAL, False)

    @contextmanager
    def sampling(self) -> Iterator[list[tuple[Stack, int]]]:
        """Collects stacks with their CPU nanoseconds; the list is complete after the block. Raises OSError.

        Any thread may call it, one at a time. The time after the last sample has an empty stack.
        """
        if self._clock is None or not hasattr(_librt(), "timer_create"):
            raise OSError(errno.ENOSYS, "this host has no CPU timers for threads")
        samples: list[tuple[Stack, int]] = []
        self._sampled_until_ns = time.clock_gettime_ns(self._clock)
        self._samples = samples
        try:
            with _cpu_timer(self._clock, self._thread_id):
                yield samples
        finally:
            self._samples = None
            self._stacks = {}
        samples.append(((), self._take_cpu_ns()))

    def _take_cpu_ns(self) -> int:
        assert self._clock is not None
        before_ns, self._sampled_until_ns = self._sampled_until_ns, time.clock_gettime_ns(self._clock)
        return self._sampled_until_ns - before_ns

    def _on_signal(self, _number: int, frame: FrameType | None) -> None:
        """Python runs this late, and only once after a long native call. So a sample counts the time since the last."""
        samples = self._samples
        if samples is None or self._is_in_handler:  # a nested call would attribute the whole sample to this handler
            return
        self._is_in_handler = True
        try:
            samples.append((self._stack_of(frame), self._take_cpu_ns()))
        finally:
            self._is_in_handler = False

    def _stack_of(self, frame: FrameType | None) -> Stack:
        if frame is not None and frame.f_code.co_code[frame.f_lasti] == _RESUME:
            frame = frame.f_back  # the function has only just been entered, so its caller has used the time
        frames: list[Frame] = []
        while frame is not None and frame is not self._base and len(frames) < MAX_DEPTH:
            code = frame.f_code
            module = str(frame.f_globals.get("__name__")).removeprefix("kvorum.")
            frames.append((f"{module}.{code.co_qualname}", code.co_filename, frame.f_lineno or 0))
            frame = frame.f_back
        stack = tuple(frames)
        return self._stacks.setdefault(stack, stack)


@cache  # each library object is a reference cycle
def _librt() -> ctypes.CDLL:
    return ctypes.CDLL("librt.so.1", use_errno=True)


@contextmanager
def _cpu_timer(clock: int, thread_id: int) -> Iterator[None]:
    """Signals one thread, with timer_create(2). `signal.setitimer` would count and interrupt RocksDB's threads too."""
    library = _librt()
    event = struct.pack("Piii", 0, SIGNAL, _SIGEV_THREAD_ID, thread_id).ljust(_SIGEVENT_BYTES, b"\0")
    timer = ctypes.c_void_p()
    _check(library.timer_create(clock, event, ctypes.byref(timer)))
    try:
        _check(library.timer_settime(timer, 0, struct.pack("4l", 0, PERIOD_NS, 0, PERIOD_NS), None))
        yield
    finally:
        _check(library.timer_delete(timer))


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, f"CPU timer: {os.strerror(number)}")
