"""Defers rarely used modules and the methods of dataclasses, which saves about a quarter of the start-up CPU.

It puts placeholders into `sys.modules` and `dataclasses`, so only kvorum's commands install them, never the library.
"""

from __future__ import annotations

import sys
from _thread import RLock
from collections.abc import Callable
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


def defer_unused_imports() -> None:
    """Installs the lazy modules. Call it before anything imports them."""
    for name in DEFERRED_MODULES:
        sys.modules.setdefault(name, LazyModule(name))


def defer_dataclass_methods() -> None:
    """Makes dataclasses compile each generated method at its first call, which most methods never get.

    Python 3.13 compiles the methods of a class together, which is cheap, and no longer has the function replaced here.
    """
    import dataclasses

    create = getattr(dataclasses, "_create_fn", None)
    if create is None or create.__module__ == __name__:
        return

    def create_later(name: str, *args: Any, **kwargs: Any) -> Callable[..., Any]:
        compiled: Any = None

        def placeholder(self: object, /, *values: Any, **named: Any) -> Any:
            nonlocal compiled
            if compiled is None:
                compiled = create(name, *args, **kwargs)
                compiled.__qualname__ = placeholder.__qualname__
            for owner in type(self).__mro__:
                if vars(owner).get(name) is placeholder:
                    setattr(owner, name, compiled)
            return compiled(self, *values, **named)

        placeholder.__name__ = name
        return placeholder

    vars(dataclasses)["_create_fn"] = create_later
