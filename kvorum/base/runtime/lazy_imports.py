"""Defers rarely used modules, which shortens the start.

It puts placeholders into `sys.modules`, so only kvorum's commands install them, never the library.
"""

from __future__ import annotations

import sys
from _thread import RLock
from importlib import import_module
from types import ModuleType
from typing import Any, Final

DEFERRED_MODULES: Final = (
    "google.protobuf.internal.python_message",  # the fallback for protobuf's C extension
    "inspect",  # asyncio uses it to classify a few functions
    "bz2",  # only needed for archives
    "lzma",
)

LOAD_ERRORS: Final = (OSError, ImportError)
"""What a first use raises when no file descriptor is free. A compiled module then fails with ImportError."""

_import_lock: Final = RLock()


class LazyModule(ModuleType):
    """A placeholder that imports its module at the first attribute access."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)  # the import system probes every module for these
        with _import_lock:
            if sys.modules.get(self.__name__) is self:
                del sys.modules[self.__name__]
            return getattr(import_module(self.__name__), name)


def defer_unused_imports(*others: str) -> None:
    """Installs the lazy modules, and `others`. Call it before anything imports them."""
    for name in (*DEFERRED_MODULES, *others):
        sys.modules.setdefault(name, LazyModule(name))
