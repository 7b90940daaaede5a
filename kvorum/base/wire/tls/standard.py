"""Keeps TLS contexts independent of libraries that replace the classes of `ssl`, before or after this import.

Their contexts cannot enforce kvorum's checks: eventlet's ignores `sslsocket_class`, and truststore's delegates to
another context, to which it adds the system's CAs.
"""

import ssl
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

_GREEN_MODULES: Final = ("gevent.ssl", "eventlet.green.ssl")


class UnsupportedSsl(ssl.SSLError):
    """The `ssl` module of this process lacks something that a certificate check requires."""

    def __init__(self, cause: str) -> None:
        super().__init__(1, f"cannot check TLS certificates: {cause}")
        self.reason = "UNSUPPORTED"


def _original_context_class() -> type[ssl.SSLContext]:
    bases: tuple[type[ssl.SSLContext], ...] = getattr(ssl.SSLContext, "__mro__", ())
    for base in reversed(bases):
        if base.__module__ == "ssl":
            return base
    raise UnsupportedSsl(f"ssl.SSLContext has been replaced by {ssl.SSLContext!r}")


if TYPE_CHECKING:
    _Original = ssl.SSLContext
else:
    _Original = _original_context_class()


def _setting(name: str) -> Any:
    """The original setters look up `ssl.SSLContext`, and recurse forever once that is a subclass."""
    return getattr(_Original, name).setter(getattr(super(_Original, _Original), name).__set__)


class StandardContext(_Original):
    """The standard library's context. Create this in place of `ssl.SSLContext`."""

    minimum_version = _setting("minimum_version")
    maximum_version = _setting("maximum_version")
    options = _setting("options")
    verify_flags = _setting("verify_flags")
    verify_mode = _setting("verify_mode")


def socket_wrapper() -> Callable[..., ssl.SSLSocket]:
    """The unbound `wrap_socket` for the current `ssl.SSLSocket`, so that a green socket yields while it waits.

    Raises UnsupportedSsl for an unknown class, which might send data through a method that has no check.
    """
    module = ssl.SSLSocket.__module__
    if module != "ssl" and module not in _GREEN_MODULES:
        raise UnsupportedSsl(f"ssl.SSLSocket has been replaced by {ssl.SSLSocket!r}")
    context_class: type[ssl.SSLContext] = _Original if module == "ssl" else sys.modules[module].SSLContext
    return context_class.wrap_socket
