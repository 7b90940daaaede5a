"""Reloads TLS contexts when their files change, so that certificates can be rotated without a restart.

A check costs one stat(2) per file. While the files are unusable, as in the middle of a rotation, the old context stays.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Iterable
from math import inf
from typing import TYPE_CHECKING, Any, Final, Self

from kvorum.base.wire.tls.standard import StandardContext

if TYPE_CHECKING:
    from kvorum.base.telemetry.log_interface import Log


RETRY_S: Final = 10.0
"""The retry interval for unusable files that have not changed: the cause may be a disk error or a lack of
descriptors."""

_Version = tuple[int, int, int, int] | None
"""A file's device, inode, size and ctime; None if it is missing. ctime also covers owner and permissions, which many
tools set after writing the file."""


class Reloadable[T]:
    """The result of `make`, rebuilt whenever its files change."""

    def __init__(
        self, paths: Iterable[str], make: Callable[[], T], log: Log, now: Callable[[], float] = time.monotonic
    ) -> None:
        """Empty paths are skipped. `make` is called lazily, and may raise OSError."""
        self._paths = tuple(filter(None, paths))
        self._make = make
        self._log = log
        self._now = now
        self._retry_at = inf
        self._failure = ""  # the last logged error
        self._versions: list[_Version] = []
        self._value: T | None = None

    def current(self) -> T:
        """The latest loaded value. Raises OSError if no load has succeeded."""
        versions = [_version(path) for path in self._paths]  # before they are read: a later change is seen next time
        value = self._value
        is_changed = versions != self._versions
        if value is not None and not is_changed and self._now() < self._retry_at:
            return value
        self._versions = versions
        try:
            loaded = self._make()
        except OSError as error:
            if value is None:
                raise
            self._retry_at = self._now() + RETRY_S
            if is_changed or str(error) != self._failure:
                self._log.warn("renewed TLS files cannot be used; the old ones stay in use", error=str(error))
            self._failure = str(error)
            return value
        self._retry_at = inf
        if value is not None:
            self._log.info("renewed TLS files are in use", files=self._paths)
        self._value = loaded
        return loaded

    def usable(self) -> T | None:
        """As `current`, but None if no load has succeeded."""
        try:
            return self.current()
        except OSError:
            return None

    def check(self) -> str:
        """Reloads changed files, and returns why they are unusable, or ""."""
        try:
            self.current()
        except OSError as error:
            return str(error)
        return self._failure if self._retry_at < inf else ""


class ReloadingContext(StandardContext):
    """An SSL context that uses the newest files for each new connection."""

    contexts: Reloadable[ssl.SSLContext]

    def __new__(cls, contexts: Reloadable[ssl.SSLContext]) -> Self:
        context = super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)
        context.contexts = contexts
        return context

    def wrap_bio(self, *arguments: Any, **kwargs: Any) -> ssl.SSLObject:
        return self.contexts.current().wrap_bio(*arguments, **kwargs)

    def wrap_socket(self, *arguments: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self.contexts.current().wrap_socket(*arguments, **kwargs)


def _version(path: str) -> _Version:
    try:
        status = os.stat(path)  # noqa: PTH116 - once a handshake: half as long as Path's
    except OSError:
        return None
    return status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
