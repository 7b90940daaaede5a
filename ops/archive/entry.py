"""Starts a command of the archive, after launcher.sh. The build appends the calls of this function and of its main."""

import os
import sys


def undo_launcher() -> None:
    """Removes the launcher's own arguments, and gives kvorumctl the caller's environment.

    They are the caller's values of the variables that the launcher or Python has changed: "=VALUE", or empty if unset.
    """
    saved = dict(zip(("LC_CTYPE", "PYTHONEXECUTABLE", "__PYVENV_LAUNCHER__"), sys.argv[1:4], strict=True))
    del sys.argv[1:5]
    if sys.argv[0].endswith("/kvorumctl"):  # It runs the user's programs, whereas the others start this Python again.
        for name, value in saved.items():
            os.environ.pop(name, None)
            if value:
                os.environ[name] = value[1:]
