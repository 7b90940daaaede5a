"""Starts a member as the command does, with `tests.node.children` as its processes. The first two arguments are the
heartbeat and stop timeouts in seconds."""

import os
import sys
from functools import partial

from kvorum.node.__main__ import exit_with, run
from kvorum.node.processes.child import Role
from kvorum.node.processes.supervisor import Supervisor

if __name__ == "__main__":
    heartbeat_timeout_s, stop_timeout_s = float(sys.argv.pop(1)), float(sys.argv.pop(1))
    entries = dict.fromkeys((Role.APPLY, Role.RAFT, Role.WATCH, Role.FRONT), "tests.node.children:main")
    supervisor = partial(
        Supervisor, entries=entries, heartbeat_timeout_s=heartbeat_timeout_s, stop_timeout_s=stop_timeout_s
    )
    exit_with(run(sys.argv, os.environ, supervisor))
