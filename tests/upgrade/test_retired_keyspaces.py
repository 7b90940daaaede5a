"""Keyspaces that a release has retired without recording the cause."""

import json
import re
from contextlib import closing

import pytest

from loadtest.harness.launcher import Kind, Server
from tests.commands import kvorumctl_command, output
from tests.servers import COMMON_FLAGS, start_kvorum
from tests.status import findings, is_well
from tests.upgrade.releases import WITH_JOIN, export_source_tree, use_source_tree

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]


@pytest.mark.rotating
def test_status_names_keyspaces_that_an_earlier_recovery_has_retired_but_not_moved_ones(tmp_path):
    with closing(Server(Kind.KVORUM, tmp_path, COMMON_FLAGS)) as server, start_kvorum() as other:

        def run(line, at=server):
            return output(kvorumctl_command(at, line))

        use_source_tree(server, export_source_tree(WITH_JOIN, tmp_path))
        server.start()
        run("keyspace create local --auto-compaction-retention=1h")
        for name, source, target in (("left", server, other), ("arrived", other, server)):
            run(f"keyspace create {name} --auto-compaction-retention=1h", source)
            run(f"keyspace move {name} --to={target.address} --keep-source", source)
        flags = server.flags
        for extra in ({"force-new-cluster": "true"}, {}):
            server.stop()
            server.flags = {**flags, **extra}
            server.start()
            use_source_tree(server, None)

        run("replica promote --restored --force --yes")
        (notice,) = findings(json.loads(run("cluster status -w json")))
        assert notice["text"].endswith(": arrived, local")
        for line, name in zip(re.findall("`kvorumctl (.*?)`", notice["next_step"]), ("local", "arrived"), strict=True):
            assert not is_well(json.loads(run("cluster status -w json")))
            run(f"{line.replace('NAME', name)} --yes")
        assert is_well(json.loads(run("cluster status -w json")))
        assert is_well(json.loads(run("cluster status -w json", other)))
