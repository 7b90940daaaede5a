"""The advice for members whose quotas or retentions differ never spreads an odd member's value."""

import re

import pytest

from kvorum.base.protocol.cluster_settings import DEFAULT_QUOTA_BYTES, QUOTA, RETENTION, format_quota
from kvorum.server.console.summary import summarize
from kvorum.server.status.facts import Alarm, Facts, Setting
from kvorum.server.status.summary import Cluster

MIB, GIB = 1 << 20, 1 << 30
REMOVE = "run `kvorum install member --quota-backend-bytes=`"


def members_with(flags, used_bytes):
    members = []
    for index, flag in enumerate(flags):
        quota_bytes = flag or DEFAULT_QUOTA_BYTES
        settings = {QUOTA: Setting(format_quota(quota_bytes), "flag" if flag else "default")}
        common = {"has_leader": True, "release": "0.37.0", "used_bytes": used_bytes}
        members.append(Facts(f"a{index}", f"m{index}", quota_bytes=quota_bytes, settings=settings, **common))
    return members


def step(members, kind):
    (found,) = (one["next_step"] for one in Cluster(members, 0).summary()["problems"] if one["kind"] == kind)
    return found


@pytest.mark.parametrize(
    ("flags", "used_bytes", "stored", "changed"),
    [
        ((MIB, 0, 0), 1000, None, "m0"),
        ((MIB, 0, 0), 5 * MIB, None, "m0"),
        ((MIB, 0), 1000, None, "m0"),
        ((MIB, MIB, 0), 5 * MIB, None, "m0, m1"),
        ((8 * GIB, 0, 0), 1000, None, "m0"),
        ((8 * GIB, 0, 0), 3 * GIB, "8GiB", "m0"),
        ((8 * GIB, 8 * GIB, 0), 1000, "8GiB", "m0, m1"),
        ((MIB, 8 * GIB, 8 * GIB), 1000, "8GiB", "m0, m1, m2"),
        ((MIB, -1, 0), 1000, "0", "m0, m1"),
        ((MIB, 0, 0), 3 * GIB, "VALUE", "m0"),
    ],
)
def test_differing_quotas_converge_on_one_that_holds_the_data(flags, used_bytes, stored, changed):
    found = step(members_with(flags, used_bytes), "settings")
    assert f"On {changed}, {REMOVE}" in found
    assert f"cluster update --quota={stored}`" in found if stored else "cluster update" not in found


def test_odd_members_retention_is_removed_instead_of_stored():
    members = members_with((0, 0, 0), 0)
    for member in members:
        member.settings[RETENTION] = Setting("1m", "flag") if member.name == "m0" else Setting("none", "default")
    assert step(members, "settings").startswith("On m0, run `kvorum install member --auto-compaction-retention=`")


@pytest.mark.parametrize(
    ("flags", "used_bytes", "expected"),
    [
        ((MIB, 0, 0), 2 * MIB, f"On m0, {REMOVE}"),
        ((8 * GIB,) * 3, 9 * GIB, "--quota-backend-bytes=SIZE"),
        ((0, 0, 0), 3 * GIB, "cluster update --quota=SIZE"),
    ],
)
def test_step_for_nospace_raises_the_quota_that_the_member_uses(flags, used_bytes, expected):
    members = members_with(flags, used_bytes)
    members[0].alarms = {Alarm("a0", "NOSPACE")}
    found = step(members, "alarm")
    assert expected in found and "alarm disarm" in found


def test_advice_for_a_full_etcd_names_no_feature_of_kvorum():
    members = [
        Facts(f"a{index}", f"m{index}", has_leader=True, quota_bytes=quota, used_bytes=1000, file_bytes=2 * MIB)
        for index, quota in enumerate((2 * MIB, 2 * MIB, GIB))
    ]
    members[0].alarms = {Alarm("a0", "NOSPACE")}
    summary = Cluster(members, 0).summary()
    assert [problem["kind"] for problem in summary["problems"]] == ["alarm", "quota", "quota", "settings"]
    assert "defrag --cluster" in step(members, "alarm")
    assert not re.search("cluster update|--join|kvorum install", str(summary))


@pytest.mark.parametrize(("size_bytes", "text"), [(1000, "1000 B"), (2 * MIB, "2.0 MiB"), (200 * GIB, "200 GiB")])
def test_console_states_sizes_in_the_units_of_its_tables(size_bytes, text):
    member = {"id": "a", "name": "a", "client_urls": [], "learner": False, "error": "", "leader": "a"}
    summary = summarize([member | {"db_size": size_bytes, "quota": size_bytes}], 0)
    assert summary["problems"][0]["text"] == f"a uses {text} of {text}"
