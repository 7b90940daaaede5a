"""Runs `kvorumctl cluster init --from` on real members."""

import json

from tests import commands
from tests.waiting import DEADLINE_S

INIT = f"cluster init --wait={DEADLINE_S:.0f}s"
NO_CLUSTER = "run `kvorumctl cluster init`"


def launch(cluster):
    for member in cluster.members:
        member.launch()
    for member in cluster.members:
        member.wait_until_waiting(NO_CLUSTER)


def restore(cluster, flags, status=0):
    result = commands.run(cluster.command(f"{INIT} -w json {flags}", cluster.members[0]), status)
    return result.stderr if status else json.loads(result.stdout)
