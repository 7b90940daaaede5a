"""Tunes glibc's malloc to reuse large buffers, and returns free memory to the system periodically."""

import ctypes
import signal
import threading
import time
from collections.abc import Callable
from functools import cache
from typing import Final

from kvorum.base.runtime.memory import shares

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


TRIM_INTERVAL_S: Final = 10.0


@cache
def tune_malloc() -> None:
    """Reuses buffers of up to half of `shares.free_heap` instead of mapping each (mallopt(3)). Call it after any fork.

    glibc uses mmap above 128 KiB, and the kernel zeroes every page: a third of a microsecond per watcher for an event
    to 1,000 watchers of one stream. This has no effect on C libraries without mallopt.
    """
    library = ctypes.CDLL(None)
    mallopt = getattr(library, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, shares.free_heap // 2)
        mallopt(_M_TRIM_THRESHOLD, shares.free_heap)
    trim = getattr(library, "malloc_trim", None)
    if trim is not None:
        # The thread inherits the mask: signals must keep interrupting the main thread.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.Thread(target=_trim_periodically, args=(trim,), name="malloc-trim", daemon=True).start()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _trim_periodically(trim: Callable[[ctypes.c_size_t], int]) -> None:
    """free(3) only shrinks the top of the heap, so one live block pins all that a burst has used below it.
    malloc_trim(3) returns the free pages in between, too."""
    while True:
        time.sleep(TRIM_INTERVAL_S)
        trim(ctypes.c_size_t(0))
