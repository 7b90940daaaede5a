"""The pure rules of the cluster's settings: updates, effective values, the check of joining members, and drift."""

from unittest.mock import Mock

import pytest

from kvorum.errors import ApiError
from kvorum.node.apply.machine.settings import raises_quota, updated
from kvorum.node.apply.maintenance.space import SpaceMonitor
from kvorum.node.cluster_settings import NO_FLAG, NO_QUOTA, QuotaUse, member_settings
from kvorum.pb.operator_pb2 import ClusterSettings, UpdateClusterRequest
from kvorum.server.status.drift import find_drift
from kvorum.server.status.facts import Facts, Setting
from tests.node.flags.parsing import config

S = ClusterSettings
GIB = 1 << 30
QUOTA, RETENTION = "quota-backend-bytes", "auto-compaction-retention"


@pytest.mark.parametrize(
    ("before", "given", "after"),
    [
        (S(), S(quota_bytes=0), S(quota_bytes=0, version=1)),
        (S(quota_bytes=5, version=1), S(retention_seconds=9), S(quota_bytes=5, retention_seconds=9, version=2)),
        (S(retention_seconds=9, version=1), S(retention_revisions=7), S(retention_revisions=7, version=2)),
        (S(retention_revisions=7, version=1), S(retention_seconds=0), S(retention_seconds=0, version=2)),
        (S(quota_bytes=5, version=1), S(quota_bytes=5), S(quota_bytes=5, version=1)),
        (S(quota_bytes=5, version=1), S(quota_bytes=5, version=8), S(quota_bytes=5, version=8)),
        (S(quota_bytes=5, version=9), S(quota_bytes=6, version=2), S(quota_bytes=6, version=10)),
    ],
)
def test_update_changes_only_the_given_settings(before, given, after):
    assert updated(before, UpdateClusterRequest(settings=given)) == after


def test_initial_retention_never_replaces_one():
    request = UpdateClusterRequest(settings=S(retention_seconds=9), is_initial=True)
    assert updated(S(retention_seconds=0, version=1), request) == S(retention_seconds=0, version=1)
    assert updated(S(quota_bytes=5, version=1), request) == S(quota_bytes=5, retention_seconds=9, version=2)


@pytest.mark.parametrize(
    "given", [S(quota_bytes=-1), S(retention_seconds=-1), S(retention_revisions=-1), S(version=(1 << 64) - 1)]
)
def test_invalid_update_is_rejected(given):
    with pytest.raises(ApiError):
        updated(S(), UpdateClusterRequest(settings=given))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [(None, None, False), (None, 1, True), (1, 2, True), (2, 2, False), (2, 1, False), (2, 0, True), (0, 2, False)],
)
def test_only_a_first_or_higher_quota_counts_as_raised(before, after, expected):
    assert raises_quota(S(quota_bytes=before), S(quota_bytes=after)) is expected


@pytest.mark.parametrize(
    ("flags", "stored", "name", "expected"),
    [
        ("", S(), QUOTA, ("2GiB", "default")),
        ("", S(quota_bytes=8 * GIB), QUOTA, ("8GiB", "cluster")),
        ("", S(quota_bytes=0), QUOTA, ("none", "cluster")),
        ("--quota-backend-bytes=0", S(quota_bytes=8 * GIB), QUOTA, ("8GiB", "cluster")),
        ("--quota-backend-bytes=2147483648", S(quota_bytes=8 * GIB), QUOTA, ("2GiB", "flag")),
        ("--quota-backend-bytes=-1", S(quota_bytes=8 * GIB), QUOTA, ("none", "flag")),
        ("", S(), RETENTION, ("none", "default")),
        ("", S(retention_seconds=5400), RETENTION, ("90m", "cluster")),
        ("", S(retention_revisions=7), RETENTION, ("7 revisions", "cluster")),
        ("--auto-compaction-retention=8", S(retention_revisions=7), RETENTION, ("8h", "flag")),
        ("--auto-compaction-retention=0", S(retention_seconds=60), RETENTION, ("none", "flag")),
    ],
)
def test_flag_wins_over_the_clusters_setting_and_that_over_the_default(flags, stored, name, expected):
    found = {row[0]: row[1:] for row in member_settings(config(*flags.split()), stored)}
    assert found[name] == expected


@pytest.mark.parametrize(
    ("use", "flag", "remedy"),
    [
        (QuotaUse(3 * GIB, 8 * GIB, 2 * GIB), NO_FLAG, "; run `kvorumctl cluster update --quota=8GiB`, or give it"),
        (QuotaUse(3 * GIB, NO_QUOTA, 2 * GIB), NO_FLAG, "--quota=0`, or give it --quota-backend-bytes=-1"),
        (QuotaUse(3 * GIB, 8 * GIB, 8 * GIB), GIB, "; remove its --quota-backend-bytes, or give it"),
        (QuotaUse(3 * GIB, 8 * GIB, 2 * GIB), GIB, "; remove its --quota-backend-bytes and run"),
        (QuotaUse(3 * GIB, 8 * GIB, 8 * GIB), NO_FLAG, ""),
        (QuotaUse(3 * GIB, 8 * GIB, 2 * GIB), 4 * GIB, ""),
        (QuotaUse(3 * GIB, 8 * GIB, 2 * GIB), NO_QUOTA, ""),
        (QuotaUse(3 * GIB, 2 * GIB, 2 * GIB), NO_FLAG, ""),  # a full cluster replaces a member
        (QuotaUse(), 1, ""),  # an earlier release reports nothing
    ],
)
def test_member_cannot_join_with_a_quota_below_both_the_leaders_and_the_size(use, flag, remedy):
    obstacle = use.join_obstacle(flag)
    assert remedy in obstacle and bool(obstacle) == bool(remedy)


def members(name, *settings):
    return [Facts(name=f"m{number}", settings={name: Setting(*one)}) for number, one in enumerate(settings)]


@pytest.mark.parametrize(
    ("found", "stored", "expected"),
    [
        (members(QUOTA, ("8GiB", "flag"), ("8GiB", "cluster")), {QUOTA: "8GiB"}, ""),
        (members(QUOTA, ("2GiB", "default"), ("8GiB", "cluster")), {QUOTA: "8GiB"}, ""),  # it only lags
        (members(QUOTA, ("4GiB", "flag"), ("4GiB", "flag")), {}, ""),
        (
            members(QUOTA, ("8GiB", "cluster"), ("4GiB", "flag")),
            {QUOTA: "8GiB"},
            "On m1, run `kvorum install member --quota-backend-bytes=`",
        ),
        (members(QUOTA, ("4GiB", "flag"), ("2GiB", "default")), {}, "`kvorumctl cluster update --quota=4GiB`. On m0,"),
        (
            members(RETENTION, ("7 revisions", "flag"), ("7 revisions", "flag"), ("none", "default")),
            {},
            "update --auto-compaction-mode=revision --auto-compaction-retention=7`",
        ),
        (members(RETENTION, ("7 revisions", "flag"), ("none", "default")), {}, "--auto-compaction-retention=VALUE`"),
        (members("max-txn-ops", ("128", "flag"), ("256", "flag")), {}, "128 at m0; 256 at m1"),
        (members("max-request-bytes", ("1", "flag"), ("2", "flag")), {}, "--max-request-bytes=VALUE"),
        (members("election-timeout", ("1000", "flag"), ("5000", "flag")), {}, "--election-timeout=VALUE"),
        ([Facts(name="etcd", quota_bytes=GIB), *members(QUOTA, ("2GiB", "default"))], {}, "1GiB at etcd; 2GiB at m0"),
    ],
)
def test_drift_names_the_members_and_the_next_step(found, stored, expected):
    text = " ".join(f"{drift.text} {drift.next_step}" for drift in find_drift(found, stored))
    assert expected in text and bool(text) == bool(expected)


@pytest.mark.parametrize(("current_quota", "raises"), [(1000, True), (5000, False)])
def test_follower_confirms_that_it_has_the_current_quota_before_it_raises_no_space(current_quota, raises):
    host, machine, proposals = Mock(now=lambda: 1.0, free_bytes=lambda: GIB), Mock(), Mock()
    machine.default.store = Mock(sizes=lambda: (2000, 2000), database=Mock(files=Mock(unflushed_bytes=0)))
    machine.default.alarms.active.return_value = []
    machine.cluster.settings = S(quota_bytes=1000)
    follower, flusher = Mock(is_serving=True, is_primary=False), Mock(tick=Mock(return_value=None))
    SpaceMonitor(Mock(config=config()), Mock(), host, machine, follower, proposals, flusher).check()
    assert not proposals.raise_no_space.called
    machine.cluster.settings = S(quota_bytes=current_quota)
    on_confirmed = proposals.confirm_current.call_args.args[-1]
    on_confirmed(None, 1.0)
    assert proposals.raise_no_space.called is raises
