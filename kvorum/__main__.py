"""The `kvorum` command: `kvorum gateway …`, `kvorum grpc-proxy …`, the installer, or else a member.

Only the selected command is imported: they share little code, and imports dominate the start-up time.
"""

import importlib
import sys
from importlib.util import find_spec
from types import ModuleType
from typing import Final, NoReturn

from kvorum.base.runtime.exit import SERVER_PACKAGES, STORE_PACKAGE, failure_code, missing_package_message
from kvorum.base.runtime.importer import install_importer
from kvorum.base.runtime.lazy_imports import defer_unused_imports
from kvorum.base.runtime.platforms import exit_unless_linux
from kvorum.base.runtime.signals import exit_on_stop_signals, ignore_hangup
from kvorum.base.runtime.utf8 import use_utf8

COMMANDS: Final = {
    "gateway": "kvorum.gateway.command",
    "grpc-proxy": "kvorum.proxy.server.command",
}
"""The first argument that chooses a command, and the module whose `main` takes the arguments after it."""


def main() -> NoReturn:
    exit_unless_linux()
    ignore_hangup()
    use_utf8()
    if sys.argv[1:2] in (["install"], ["upgrade"], ["uninstall"], ["renew"]):
        _import_command("kvorum.install.command", needs_store="member" in sys.argv).main()
    exit_on_stop_signals()
    install_importer()
    defer_unused_imports()
    try:
        _run_command()
    except Exception as error:  # a defect or a lack of memory, after which a service manager should try again
        sys.excepthook(type(error), error, error.__traceback__)
        sys.exit(failure_code(permanent=False))


def _run_command() -> NoReturn:
    module = COMMANDS.get(sys.argv[1]) if len(sys.argv) > 1 else None
    if module is not None:
        _import_command(module, needs_store=False).main(sys.argv[2:])
    else:
        from kvorum.base.runtime.collector import suspend_collections

        suspend_collections()  # as kvorum.node.__main__ does where it is the program
        _import_command("kvorum.node.__main__", needs_store=True).main()
    raise AssertionError("a command ends the process")


def _import_command(module: str, *, needs_store: bool) -> ModuleType:
    """Imports a command. If pip has left out the servers' packages, it exits and names the remedy."""
    if missing := next((package for package in SERVER_PACKAGES if find_spec(package) is None), None):
        lacks_store = needs_store and find_spec(STORE_PACKAGE) is None
        sys.exit(missing_package_message(STORE_PACKAGE if lacks_store else missing))
    return importlib.import_module(module)


if __name__ == "__main__":
    main()
