"""Process exit for the commands: start-up errors, and exiting by the signal that requested the stop."""

import os
import signal
import sys

from kvorum.runtime.platforms import is_linux


class StartFailed(Exception):
    """A member, proxy or gateway cannot start. It prints the text and exits with status 1 (S17).

    With `bare`, a member writes the text to stderr instead of logging it.
    """

    def __init__(self, text: str, bare: bool = False) -> None:
        super().__init__(text)
        self.bare = bare


def missing_package_message(package: str) -> str:
    """The error message for a missing package. pip omits packages that have no build for a very new Python."""
    if not is_linux():
        return "this command requires Linux"
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    return f"the required package {package} is not installed; it may not be available for Python {version} yet"


def exit_by_signal(signum: int) -> None:
    """Kills this process with the signal, as its sender expects. Returns in pid 1, which ignores it (S49)."""
    if os.getpid() != 1:
        sys.stderr.flush()
        signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)
