"""The core of `kvorumctl cluster status` and of the console's summary: facts in, problems out."""

import pytest

from kvorum.errors import MEMBER_WAITING, NO_LEADER
from kvorum.node.apply.reads.backup_age import BackupAge
from kvorum.node.links.stats import SERIES
from kvorum.pb.clients_pb2 import ServerProcess
from kvorum.pb.operator_pb2 import ReportBackupRequest
from kvorum.server.status.ages import DAY_S
from kvorum.server.status.facts import REPORTED_SERIES, Alarm, Facts
from kvorum.server.status.summary import MAX_LAG_ENTRIES, Cluster
from tests.status import NOW, findings, members

ISSUED = "/data/fixtures/secret"


def summary(facts):
    """Leaves out the notices that test_readiness.py covers."""
    found = Cluster(facts, NOW).summary()
    return found | {"notices": findings(found | {"problems": []})}


def kinds(facts):
    return [problem["kind"] for problem in summary(facts)["problems"]]


def stoppable(facts):
    return "".join(member.name for member in facts if Cluster(facts, NOW).can_stop(member)[0])


@pytest.mark.parametrize(("names", "tolerated"), [("a", 0), ("ab", 0), ("abc", 1), ("abcd", 1), ("abcde", 2)])
def test_healthy_cluster_tolerates_the_failure_of_a_minority(names, tolerated):
    found = summary(members(names))
    assert (found["healthy"], found["failures_tolerated"], found["problems"]) == (True, tolerated, [])
    assert stoppable(members(names)) == (names if tolerated else "")


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        ({"error": "timed out"}, "unreachable"),
        ({"error": f"{MEMBER_WAITING}it has no data"}, "waiting"),
        ({"needs_repair": True}, "repair_needed"),
        ({"is_store_failing": True}, "storage"),
        ({"has_leader": False}, "cut_off"),
        ({"has_leader": False, "term": 90}, "cut_off"),
        ({"is_leader": True, "term": 1}, "cut_off"),
        ({"applied": 4999 - MAX_LAG_ENTRIES}, "lag"),
        ({"read_error": "timed out"}, "no_reads"),
    ],
)
def test_faulty_voter_is_the_only_one_that_may_be_stopped(fault, kind):
    facts = members(c=fault)
    found = summary(facts)
    assert [(problem["kind"], problem["member_id"]) for problem in found["problems"]] == [(kind, "c")]
    assert (found["healthy"], found["failures_tolerated"], stoppable(facts)) == (False, 0, "c")
    assert [member["name"] for member in found["members"] if member["role"] == "leader"] == ["a"]


@pytest.mark.parametrize(("member_id", "may_stop"), [("c", "c"), ("0", ""), ("dead", "abc")])
def test_corrupt_alarm_discounts_its_member_or_without_one_all(member_id, may_stop):
    facts = members(a={"alarms": {Alarm(member_id, "CORRUPT")}})
    assert (kinds(facts)[0], stoppable(facts)) == ("alarm", may_stop)


def test_learner_does_not_count_towards_the_quorum():
    facts = members("abcd", c={"error": "timed out"}, d={"is_learner": True})
    assert (summary(facts)["voters"], stoppable(facts)) == (3, "cd")


def test_joining_member_that_has_not_started_is_reported_as_a_repair_and_not_for_removal():
    joining = {"is_learner": True, "peer_urls": ["u"], "error": "the member has not started yet"}
    facts = members(a={"repairs": {"u": "joining"}}, c=joining)
    assert (kinds(facts), stoppable(facts)) == (["repair"], "c")


def test_only_link_between_two_voters_must_not_be_stopped():
    facts = members(b={"disconnected": {"c"}}, c={"disconnected": {"b"}})
    assert (kinds(facts), stoppable(facts)) == (["disconnected"], "bc")


def test_lost_quorum_is_the_first_problem_and_no_member_may_be_stopped():
    facts = members(a={"error": "timed out"}, b={"error": "timed out"}, c={"has_leader": False})
    assert (kinds(facts), stoppable(facts)) == (["no_leader", "unreachable", "unreachable"], "")
    assert "member remove" not in str(summary(facts)), "a removal needs a quorum"


def test_unknown_membership_is_a_problem_and_no_member_may_be_stopped():
    facts = members()
    cluster = Cluster(facts, NOW, "user name is empty")
    assert [problem["kind"] for problem in cluster.summary()["problems"]] == ["members_unknown"]
    assert (cluster.summary()["failures_tolerated"], cluster.can_stop(facts[0])[0]) == (None, False)


def test_waiting_endpoint_outside_the_cluster_shows_its_reason_and_is_no_voter():
    facts = [*members(), Facts(endpoint="d:1", error=f"{MEMBER_WAITING}run member add")]
    (problem,) = summary(facts)["problems"]
    assert (problem["text"], problem["next_step"]) == ("d:1 is waiting", "run member add")
    assert (summary(facts)["voters"], stoppable(facts)) == (3, "abc")


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({"repairs": {"u": "discarding"}}, "the member at u discards its damaged data"),
        ({"alarms": {Alarm("b", "NOSPACE")}}, "b has a NOSPACE alarm"),
        ({"quota_bytes": 1000, "used_bytes": 900}, "a uses 900 B of 1.0 kB"),
        ({"quota_bytes": 1000, "file_bytes": 900}, None),
        ({"quota_bytes": 1000, "file_bytes": 900, "release": ""}, "a uses 900 B of 1.0 kB"),
        ({"quota_bytes": -1, "used_bytes": 900}, None),
        ({"fsyncs": 100, "fsync_total_s": 20}, "a takes 200 ms per WAL fsync"),
        ({"exhausted_shares": {"responses", "calls"}}, "a is short of memory for calls, responses"),
        ({"fsyncs": 3, "fsync_total_s": 2}, None),
        ({"certificates": {"f": NOW + 15 * DAY_S}}, None),
        ({"certificates": {"f": NOW + 5 * DAY_S}}, "f of a expires in 5 days"),
        ({"certificates": {"f": NOW - 1}}, "f of a has expired"),
        ({"certificates": {"f": 0}}, "f of a is unusable"),
        ({"certificates": {f"{ISSUED}/peer.pem": NOW + 4.6 * DAY_S}}, None),
        ({"certificates": {f"{ISSUED}/peer.pem": NOW + 3 * DAY_S}}, f"{ISSUED}/peer.pem of a expires in 3 days"),
        ({"certificates": {f"{ISSUED}/peer-ca.pem": NOW + 5 * DAY_S}}, f"{ISSUED}/peer-ca.pem of a expires in 5 days"),
        ({"state": "replica", "caught_up_at": NOW - 5}, None),
        ({"state": "replica", "caught_up_at": NOW - 600}, "the replica is 10 min behind its source"),
        ({"state": "replica"}, "the replica has never caught up"),
        ({"state": "replica", "has_replica_failed": True}, "replication has stopped"),
        ({"state": "frozen"}, "the cluster is frozen and rejects clients"),
        ({"state": "retired"}, "the cluster is retired and rejects clients"),
        ({"backup": {"age_s": None, "reported_s_ago": 2}}, None),
        ({"backup": {"age_s": 600, "reported_s_ago": 2}}, "the backup is 10 min behind"),
        ({"backup": {"age_s": None, "reported_s_ago": 90}}, "the backup last reported 90 s ago"),
    ],
)
def test_problem_that_leaves_the_quorum_intact_is_reported_and_does_not_forbid_a_stop(facts, text):
    found = summary(members(a=facts))
    assert [problem["text"] for problem in found["problems"]] == ([text] if text else [])
    assert all(problem["next_step"] for problem in found["problems"])
    assert (found["healthy"], stoppable(members(a=facts))) == (not text, "abc")


def test_member_that_is_behind_does_not_revive_a_finished_repair_or_an_old_backup_report():
    old = {"applied": 4990, "repairs": {"u": "joining"}, "backup": {"age_s": 900, "reported_s_ago": 899}}
    assert kinds(members(a=old, b={"backup": {"age_s": 3, "reported_s_ago": 2}})) == []


def test_status_errors_are_sorted_into_alarms_and_storage_errors():
    facts = Facts()
    facts.add_errors([NO_LEADER.message, "memberID:255 alarm:NOSPACE ", "alarm:CORRUPT "])
    assert (facts.alarms, facts.is_store_failing) == ({("ff", "NOSPACE"), ("0", "CORRUPT")}, False)
    facts.add_errors(["bad block"])
    assert (facts.is_store_failing, facts.storage_error) == (True, "bad block")


def test_reported_series_exist():
    assert set(REPORTED_SERIES) <= set(SERIES)


@pytest.mark.parametrize(
    ("sample", "problems", "notices"),
    [
        (("kvorum_force_new_cluster", {}, 1), ["force_new_cluster"], []),
        (("kvorum_memory_pressure", {"purpose": "calls"}, 1), ["memory"], []),
        (("kvorum_memory_pressure", {"purpose": "calls"}, 0), [], []),
        (("kvorum_cluster_secret_usable", {"file": "f"}, 0), ["secret"], []),
        (("kvorum_cluster_secret_usable", {"file": "f"}, 1), [], []),
        (("kvorum_keyspaces_in_condition", {"condition": "restored"}, 2), ["keyspaces_restored"], []),
        (("kvorum_keyspaces_in_condition", {"condition": "restored"}, 0), [], []),
        (("kvorum_keyspaces_in_condition", {"condition": "no_space"}, 1), [], ["keyspaces_no_space"]),
        (("kvorum_keyspaces_caught_up_timestamp_seconds", {}, NOW - 90), ["keyspaces_behind"], []),
        (("kvorum_keyspaces_caught_up_timestamp_seconds", {}, NOW - 40), [], []),
        (("kvorum_version", {"version": "2.0"}, 1), [], ["mixed_releases"]),
        (("kvorum_join_missing_members", {"peer_url": "only in one list"}, 1), [], []),
    ],
)
def test_metric_causes_a_problem_or_a_notice_and_forbids_no_stop(sample, problems, notices):
    facts = members()
    facts[0].add_metrics([sample])
    assert (kinds(facts), [notice["kind"] for notice in summary(facts)["notices"]]) == (problems, notices)
    assert (summary(facts)["healthy"], stoppable(facts)) == (not problems, "abc")


@pytest.mark.parametrize(("names", "expected"), [("ab", ["two_voters"]), ("abc", []), ("abcd", ["even_voters"])])
def test_even_number_of_voters_after_a_removal_is_reported(names, expected):
    facts = members(names)
    facts[0].add_metrics([("etcd_network_known_peers", {"Remote": "f"}, 0)])
    assert [one["kind"] for one in summary(facts)["problems"] + summary(facts)["notices"]] == expected


def test_unconfirmed_backup_is_a_problem():
    backup = BackupAge(lambda: 0)
    backup.record(ReportBackupRequest(age_ms=1, is_unconfirmed=True).SerializeToString())
    assert kinds(members(a={"backup": backup.report()})) == ["backup_unconfirmed"]


FRONT = ServerProcess(expects_proxies=True)


def proxy(release="0.26.0", **fields):
    return ServerProcess(address="p:1", count=1, release=release, certificate_expires_s=2 * NOW, **fields)


@pytest.mark.parametrize(
    ("processes", "facts", "expected"),
    [
        ([FRONT], {}, ["no_proxy"]),
        ([FRONT, proxy(has_stopped=True)], {}, ["no_proxy"]),
        ([FRONT], {"keyspaces": {"replica": 1}}, []),
        ([ServerProcess()], {}, []),  # It has just started, or has no cluster secret.
        ([], {}, []),
        ([FRONT, proxy()], {}, []),
    ],
)
def test_missing_proxy_is_a_notice_only_when_it_matters(processes, facts, expected):
    first = {"processes": [FRONT], "keyspaces": {"active": 1}, **facts}
    found = summary(members("ab", a=first, b={"processes": processes}))
    assert found["healthy"] and [notice["kind"] for notice in found["notices"]] == expected


@pytest.mark.parametrize(("left_days", "shown_days"), [(6, 900), (3, 3)])
def test_self_renewing_certificate_is_announced_only_when_its_renewal_is_overdue(left_days, shown_days):
    files = {f"{ISSUED}/client.pem": NOW + left_days * DAY_S, f"{ISSUED}/client-ca.pem": NOW + 900 * DAY_S}
    assert summary(members(a={"certificates": files}))["certificates_expire_in_s"] == shown_days * DAY_S


def expecting_backup(*silences):
    facts = members()
    for member, (since, seconds) in zip(facts, silences, strict=False):
        member.add_metrics([("kvorum_backup_silence_seconds", {"since": since}, seconds)])
    return facts


@pytest.mark.parametrize(
    ("silences", "problems", "notices"),
    [
        ([], [], []),
        ([("start", 900), ("start", 600), ("start", 31)], ["backup"], []),
        ([("start", 900), ("start", 600), ("start", 0)], [], ["backup_awaited"]),
        ([("report", 900), ("start", 600), ("start", 5)], [], ["backup_awaited"]),
        ([("report", 900), ("report", 61), ("start", 600)], ["backup"], []),
        ([("report", 900), ("report", 0), ("start", 5)], [], []),
        ([("start", 900)], ["backup"], []),
    ],
)
def test_silent_backup_is_a_problem_unless_a_member_has_just_lost_its_reports(silences, problems, notices):
    found = summary(expecting_backup(*silences))
    assert [[one["kind"] for one in found[group]] for group in ("problems", "notices")] == [problems, notices]
    assert all("`kvorumctl backup forget`" in problem["next_step"] for problem in found["problems"])


def test_member_that_is_cut_off_does_not_revive_a_forgotten_backup():
    facts = expecting_backup(("start", 900))
    facts[0].has_leader = False
    assert [problem["kind"] for problem in summary(facts)["problems"]] == ["cut_off"]


def test_first_expiry_counts_the_certificate_of_the_backup():
    facts = members(b={"backup": {"age_s": 1, "reported_s_ago": 1, "certificate_expires_at": 1_800_000_500}})
    assert summary(facts)["certificates_expire_in_s"] == 500
