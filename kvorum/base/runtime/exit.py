"""Process exit for the commands: start-up errors, and exiting by the signal that requested the stop."""

import errno
import os
import signal
import sys
from typing import Final

from kvorum.base.runtime.platforms import is_linux

TEMPORARY_CODE_VARIABLE: Final = "KVORUM_TEMPORARY_EXIT_CODE"

STORE_PACKAGE: Final = "rocksdict"
STORE_PYTHON: Final = "3.14"
"""The only Python for which pip installs that package."""

SERVER_PACKAGES: Final = ("bcrypt", "multiprocess", "orjson", "sortedcontainers", "uvloop", "zmq")
"""On any other Python, pip installs these only with the extra `server`."""

_PERMANENT_ERRNOS: Final = frozenset(
    (errno.EACCES, errno.EPERM, errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EROFS)
)


class StartFailed(Exception):
    """A member, proxy or gateway cannot start. It prints the text and exits with status 1 (S17).

    With `bare`, a member writes the text to stderr instead of logging it.
    """

    def __init__(self, text: str, bare: bool = False) -> None:
        super().__init__(text)
        self.bare = bare


class PermanentFailure(StartFailed):
    """A start that will fail in the same way until the operator changes a setting or a file."""


class TemporaryFailure(Exception):
    """A failure that a restart may cure, whatever has caused it."""


def is_permanent(error: BaseException, *permanent_types: type[BaseException]) -> bool:
    """Whether a restart cannot help. If in doubt it can, since a server that stays down is the greater harm.

    A failed system call behind the error decides: a missing file is permanent, a full disk or a busy port is not.
    Without one, PermanentFailure and `permanent_types` are permanent. A TemporaryFailure, such as a failed DNS
    lookup, is temporary even if /etc/resolv.conf is missing: the network may write it later.
    """
    cause: BaseException | None = error
    has_permanent_type = False
    while cause is not None and not isinstance(cause, TemporaryFailure):
        # The errors of OpenSSL and of the resolver are OSErrors too, but have their own numbers.
        if isinstance(cause, OSError) and cause.errno and type(cause).__module__ == "builtins":
            return cause.errno in _PERMANENT_ERRNOS
        has_permanent_type |= isinstance(cause, (PermanentFailure, *permanent_types))
        cause = cause.__cause__ or cause.__context__
    return has_permanent_type


def failure_code(*, permanent: bool) -> int:
    """The exit code after a failure: 1, as in etcd.

    A service manager that must tell the two kinds apart sets the variable to a code for temporary failures.
    """
    code = os.environ.get(TEMPORARY_CODE_VARIABLE, "")
    return int(code) if not permanent and code in map(str, range(1, 256)) else 1


def missing_package_message(package: str) -> str:
    """The error message for a missing package, with the remedy."""
    if not is_linux():
        return "this command requires Linux"
    if package == "_zstd":
        return "this build of Python lacks the module compression.zstd; use another build, or the release archive"
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    if package == STORE_PACKAGE and version != STORE_PYTHON:
        remedy = (
            f"it has no build for Python {version}, so use Python {STORE_PYTHON} or the release archive. In kvorum's "
            f"source directory, `uv tool install --python {STORE_PYTHON} .` also fetches that Python"
        )
    elif package in SERVER_PACKAGES and version != STORE_PYTHON:
        remedy = f"on Python {version}, run `pip install '.[server]'` in kvorum's source directory"
    else:
        remedy = "install kvorum again with its dependencies"
    return f"the required package {package} is not installed; {remedy}"


def exit_by_signal(signum: int) -> None:
    """Kills this process with the signal, as its sender expects. Returns in pid 1, which ignores it (S49)."""
    if os.getpid() != 1:
        sys.stderr.flush()
        signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)
