"""Defers modules that our dependencies import but rarely use, to shorten start-up (measured in docs/speed.md).

It puts placeholders into `sys.modules`, so only kvorumctl uses it, never the library.
"""

from __future__ import annotations

import sys
import threading
from importlib import import_module
from types import ModuleType
from typing import Any, Final

UNUSED: Final = (
    "google.protobuf.internal.python_message",  # for where protobuf's part in C is missing
    "inspect",  # asyncio asks it what a few functions are
    "bz2",  # for archives, which nobody makes here
    "lzma",
)

_loading: Final = threading.RLock()


class LazyModule(ModuleType):
    """A placeholder that imports its module at the first attribute access."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)  # what is asked of any module when it is imported
        with _loading:
            if sys.modules.get(self.__name__) is self:
                del sys.modules[self.__name__]
            return getattr(import_module(self.__name__), name)


def defer_unused_imports() -> None:
    """To be called before anything imports them."""
    for name in UNUSED:
        sys.modules.setdefault(name, LazyModule(name))
