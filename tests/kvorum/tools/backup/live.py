"""Runs `kvorumctl backup` beside real servers."""

import asyncio
import json
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

from kvorum.embed.process_group import wait_until
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.backup.reader import Backup
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.urls import open_store
from loadtest.harness.launcher import server_environment
from loadtest.harness.replicas import tool_path
from tests.commands import TIMEOUTS
from tests.kvorum.ctl.in_process import ctl

TIMEOUT_S = 120


def offline(line, status=0):
    """The output of `kvorumctl backup LINE`, without a cluster."""
    result = ctl(SimpleNamespace(address="127.0.0.1:1"), f"backup {line}")
    assert result.status == status, result.errors
    return result.errors if status else json.loads(result.out) if "-w json" in line else result.out


def timelines(directory, name=""):
    try:
        return asyncio.run(Backup.open(Objects(open_store(str(directory), create=False), None))).timelines(name)
    except BackupError:  # there is none yet
        return []


def periods(directory, name=""):
    return [(timeline.first_revision, timeline.head.revision) for timeline in timelines(directory, name)]


def wait_for_revision(directory, revision, name=""):
    def is_reached():
        return any(not one.ended_ms and one.head.revision >= revision for one in timelines(directory, name))

    wait_until(is_reached, f"revision {revision} in the backup", TIMEOUT_S)


@contextmanager
def running(command):
    with subprocess.Popen(command, env=server_environment()) as process:
        try:
            yield process
        finally:
            process.kill()


def following(directory, *flags):
    return running([tool_path("kvorumctl"), "backup", "follow", f"--to={directory}", *TIMEOUTS, *flags])
