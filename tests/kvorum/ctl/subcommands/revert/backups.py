"""Waits for a running `backup follow`."""

import json
from types import SimpleNamespace

from loadtest.harness.launcher import wait_until
from tests.kvorum.ctl.in_process import ctl


def wait_for_backup(url, keyspace, condition, flags=""):
    """Until the keyspace's last period in `backup list` meets the condition. The default keyspace is "-"."""

    def is_met():
        result = ctl(
            SimpleNamespace(address="unix:/unused"), f"backup list --from={url} --keyspace={keyspace} -w json {flags}"
        )
        return not result.status and condition(json.loads(result.out)["keyspaces"][0]["periods"][-1])

    wait_until(is_met, f"the backup of {keyspace}", 120)


def has_revision(revision):
    return lambda period: period["last_revision"] >= revision
