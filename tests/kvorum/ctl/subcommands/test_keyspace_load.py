"""An operator finds the keyspace that causes the load, or that is about to fill its quota."""

import json
from urllib.request import urlopen

import pytest

from kvorum.server.console.keyspace_load import Counters, busy_seconds_between
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_kvorum_cluster
from tests.waiting import DEADLINE_S


def listed(member, order):
    result = ctl(member, f"keyspace list --sort={order} -w json")
    assert result.status == 0, result.errors
    return json.loads(result.out)["keyspaces"], result.errors


def test_restarted_or_missing_member_adds_no_load():
    before = {"a": Counters(1.0, 0, 0), "b": Counters(90.0, 0, 0), "c": Counters(5.0, 0, 0)}
    after = {"a": Counters(1.5, 0, 0), "b": Counters(0.1, 0, 0), "d": Counters(70.0, 0, 0)}
    assert busy_seconds_between(before, after) == 0.5


@pytest.mark.live
def test_keyspace_near_its_quota_sorts_first_and_is_named_in_the_status(in_process_member):
    member = in_process_member
    for name, quota, size_bytes in (("large", "1GiB", 900_000), ("nearly-full", "1MB", 850_000), ("open", "0", 10)):
        assert ctl(member, f"keyspace create {name} --quota={quota} --auto-compaction-retention=1h").status == 0
        with member.client(keyspace=name) as db:
            db.put("key", bytes(size_bytes))
    by_quota, _ = listed(member, "quota")
    assert [row["name"] for row in by_quota] == ["nearly-full", "large", "open"]
    assert 0.8 < by_quota[0]["quota_used"] < 1 and "85." in ctl(member, "keyspace list --sort=quota -w table").out
    assert listed(member, "size")[0][0]["name"] == "large"
    status = ctl(member, "cluster status")
    assert status.status == 0 and "1 keyspace is above 80% of the quota: nearly-full" in status.out
    assert ctl(member, "keyspace list --sort=age").status == 128


@pytest.mark.live
@pytest.mark.slow
def test_load_includes_the_reads_at_other_members(monkeypatch):
    with start_kvorum_cluster() as cluster:
        first, second, third = cluster.members
        for name in ("idle", "reader"):
            assert ctl(first, f"keyspace create {name}").status == 0

        async def read_instead_of_sleeping(_seconds):
            with second.client(keyspace="reader") as db:
                for _ in range(200):
                    db.get("key")

        monkeypatch.setattr("kvorum.ctl.subcommands.tenants.load.sleep", read_instead_of_sleeping)
        reader, idle = listed(first, "load")[0]
        assert reader["name"] == "reader" and reader["load"] > 2 * idle["load"]
        with urlopen(f"http://{first.address}/console/api/keyspaces", timeout=DEADLINE_S) as response:
            page = json.load(response)
        (row,) = (row for row in page["keyspaces"] if row["name"] == "reader")
        assert len(row["load"]) == 3 and sum(counters["reads"] for counters in row["load"].values()) >= 200
        third.stop()
        result = ctl(first, "keyspace list --sort=load --command-timeout=2s")
        assert result.status == 0 and result.errors.count(f"the load omits member {third.name}") == 1
