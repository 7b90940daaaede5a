"""The `kvorum` command: `kvorum gateway …`, `kvorum grpc-proxy …`, or else a member.

Only the selected command is imported: they share little code, and imports dominate the start-up time.
"""

import gc
import importlib
import sys
from typing import Final, NoReturn

from kvorum.runtime.lazy_imports import defer_unused_imports
from kvorum.runtime.platforms import exit_unless_linux

COMMANDS: Final = {
    "gateway": "kvorum.gateway.command",
    "grpc-proxy": "kvorum.proxy.command",
}
"""The first argument that chooses a command, and the module whose `main` takes the arguments after it."""


def main() -> NoReturn:
    exit_unless_linux()
    defer_unused_imports()
    module = COMMANDS.get(sys.argv[1]) if len(sys.argv) > 1 else None
    if module is not None:
        importlib.import_module(module).main(sys.argv[2:])
    else:
        gc.disable()  # as kvorum.node.__main__ does where it is the program
        importlib.import_module("kvorum.node.__main__").main()
    raise AssertionError("a command ends the process")


if __name__ == "__main__":
    main()
