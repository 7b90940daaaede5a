"""Tunes glibc's malloc to reuse large buffers, and returns free memory to the system periodically."""

import ctypes
import signal
import threading
import time
from functools import cache
from typing import Final

from kvorum.base.runtime.memory import shares

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_LIBC: Final = ctypes.CDLL(None)

TRIM_INTERVAL_S: Final = 10.0


@cache
def tune_malloc() -> None:
    """Reuses buffers of up to half of `shares.free_heap` instead of mapping each (mallopt(3)). Call it after any fork.

    glibc uses mmap above 128 KiB, and the kernel zeroes every page: a third of a microsecond per watcher for an event
    to 1,000 watchers of one stream. This has no effect on C libraries without mallopt.
    """
    mallopt = getattr(_LIBC, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, shares.free_heap // 2)
        mallopt(_M_TRIM_THRESHOLD, shares.free_heap)
    # The thread inherits the mask: signals must keep interrupting the main thread.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Thread(target=_trim_periodically, name="malloc-trim", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def release_free_memory() -> None:
    """free(3) only shrinks the top of the heap, so one live block pins all that a burst has used below it.
    malloc_trim(3) returns the free pages in between, too."""
    if (trim := getattr(_LIBC, "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


def _trim_periodically() -> None:
    while True:
        time.sleep(TRIM_INTERVAL_S)
        release_free_memory()
