"""The lines that a tool writes for its operator. The caller states each line's kind, so its wording decides nothing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Self


class Kind(Enum):
    INFO = auto()
    WARNING = auto()
    ERROR = auto()
    RETRY = auto()
    """A warning that ends with the error of a call to a cluster, so that advice on that error may follow."""


@dataclass(frozen=True)
class Log:
    write: Callable[[Kind, str], None]

    def info(self, text: str) -> None:
        self.write(Kind.INFO, text)

    def warn(self, text: str) -> None:
        self.write(Kind.WARNING, text)

    def error(self, text: str) -> None:
        self.write(Kind.ERROR, text)

    def retrying(self, error: Exception | str) -> None:
        """Reports a failed call to a cluster, which the caller repeats."""
        self.write(Kind.RETRY, f"Retrying: {error}")

    def prefixed(self, name: str) -> Self:
        """Returns a copy whose lines begin with this name, such as that of one among many keyspaces."""
        return replace(self, write=lambda kind, text: self.write(kind, f"{name}: {text}"))
