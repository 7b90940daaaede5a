"""The line with which a server ends its start on a terminal."""

import re
import sys

from kvorum.base.cli.commands import write_stderr


def greet(server: str, endpoint: str, *, has_console: bool) -> None:
    """A log file or the journal gets nothing, so that it has only log lines."""
    if sys.stderr is not None and sys.stderr.isatty():
        write_stderr(f"\n{greeting(server, endpoint, has_console=has_console)}\n\n", 0)


def greeting(server: str, endpoint: str, *, has_console: bool) -> str:
    endpoint = re.sub(r"(^|//)(0\.0\.0\.0|\[::\]|)(?=:\d+$)", r"\g<1>127.0.0.1", endpoint)
    console = f" Console: {endpoint}/console " if has_console and endpoint.startswith("http") else ""
    # An issued `env` file sets this variable, and the flag --endpoints would conflict with it.
    command = f"ETCDCTL_ENDPOINTS={endpoint} kvorumctl endpoint health"
    condition = ", with your certificates" if endpoint.startswith(("https:", "unixs:")) else ""
    return f"The {server} serves {endpoint}. {console} Try{condition}: {command}"
