"""Runs a command where a service may find itself: in a working directory that it may not enter, and with another
user's directories for temporary files.

    python confined.py DIRECTORY COMMAND …

Root may enter everything, so a root that runs this gives that up.
"""

import ctypes
import os
import sys
from pathlib import Path

PR_CAPBSET_DROP = 24
CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH = 1, 2

if __name__ == "__main__":
    directory, *command = sys.argv[1:]
    inaccessible = Path(directory, "closed")
    inaccessible.mkdir(exist_ok=True)
    os.chdir(inaccessible)
    inaccessible.chmod(0)
    if os.geteuid() == 0:
        libc = ctypes.CDLL(None, use_errno=True)
        for capability in (CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH):
            if libc.prctl(PR_CAPBSET_DROP, capability, 0, 0, 0) != 0:
                raise OSError(ctypes.get_errno(), "prctl PR_CAPBSET_DROP")
    os.execve(command[0], command, {**os.environ, "XDG_RUNTIME_DIR": str(inaccessible), "TMPDIR": str(inaccessible)})
