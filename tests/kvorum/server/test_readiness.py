"""The status's three questions, for every kind of cluster and caller."""

from unittest.mock import Mock

import pytest

from kvorum.base.protocol.admission import Admission
from kvorum.ctl.subcommands.cluster.status import format_summary
from kvorum.node.apply.reads.backup_age import BackupAge
from kvorum.pb.operator_pb2 import BackupVerification, ReportBackupRequest
from kvorum.server.status.facts import Alarm
from kvorum.server.status.summary import Cluster
from tests.status import NOW, members

DOWN = {"error": "timed out"}
LEARNER = {"is_learner": True}
HOUR_MS = 3_600_000
PASSED = {"passed_age_ms": 5 * HOUR_MS}


def reported(age_ms=300, verification=None):
    """The facts of the member to which a backup has just reported."""
    memory = BackupAge(lambda: 0)
    memory.record(ReportBackupRequest(age_ms=age_ms, verification=verification).SerializeToString())
    return {"backup": memory.report(), "backup_silence_s": {"report": 0}}


def status(names="abc", every=None, membership_error="", **overrides):
    """By default the cluster repairs itself. `every` has the facts in which all members differ."""
    common = {"admission": Admission.AUTOMATIC, **(every or {})}
    facts = members(names, **{name: common | overrides.get(name, {}) for name in names})
    return Cluster(facts, NOW, membership_error).summary()


def findings(summary, group):
    return [one["kind"] for one in summary[group]]


def text_of(summary):
    return format_summary({**summary, "missing": []}, 1000, Mock(style=Mock(colours=False)))


@pytest.mark.parametrize(
    ("arguments", "answers", "notices"),
    [
        pytest.param({}, "yes yes", [], id="three voters"),
        pytest.param({"names": "a"}, "no no", ["cannot_lose_member"], id="single member"),
        pytest.param({"names": "ab"}, "no no", ["cannot_lose_member"], id="two voters"),
        pytest.param({"c": LEARNER}, "no no", ["cannot_lose_member"], id="learner as the third"),
        pytest.param({"names": "abcd", "d": LEARNER | DOWN}, "yes yes", [], id="stopped learner"),
        pytest.param({"c": DOWN}, "no yes", [], id="one of three down"),
        pytest.param({"c": {"needs_repair": True}}, "no yes", [], id="witness"),
        pytest.param({"every": {"alarms": {Alarm("c", "CORRUPT")}}}, "no no", [], id="CORRUPT alarm"),
        pytest.param({"every": {"alarms": {Alarm("c", "NOSPACE")}}}, "yes yes", [], id="NOSPACE alarm"),
        pytest.param({"names": "abcde", "c": {"needs_repair": True}}, "yes yes", [], id="witness among five"),
        pytest.param({"b": {"disconnected": {"c"}}, "c": {"disconnected": {"b"}}}, "no yes", [], id="only link"),
        pytest.param({"a": {"has_leader": False}, "b": DOWN, "c": DOWN}, "no no", [], id="no quorum"),
        pytest.param({"every": {"admission": Admission.NO_JOIN}}, "yes manual", [], id="without --join"),
        pytest.param({"every": {"admission": Admission.SHARED_CA}}, "yes manual", ["peer_trust"], id="one CA"),
        pytest.param({"every": {"admission": "", "release": ""}}, "yes manual", [], id="etcd"),
        pytest.param({"every": {"admission": ""}}, "yes unknown", [], id="earlier release"),
        pytest.param(
            {"every": {"admission": Admission.SHARED_CA}, "c": {"admission": "", "release": "0.38.0"}},
            *("yes no", ["peer_trust", "mixed_releases", "cannot_replace_disk"]),
            id="one CA during an upgrade",
        ),
        pytest.param({"every": {"state": "replica", "caught_up_at": NOW}}, "yes yes", [], id="standby"),
        pytest.param({"membership_error": "user name is empty"}, "unknown unknown", [], id="no login"),
        pytest.param({"every": DOWN, "membership_error": "timed out"}, "unknown unknown", [], id="no response"),
    ],
)
def test_member_and_disk_answers_have_a_next_step_if_they_are_no(arguments, answers, notices):
    summary = status(**{**arguments, "a": reported() | arguments.get("a", {})})
    found = [summary["readiness"][key] for key in ("lose_member", "replace_disk")]
    assert (" ".join(one["answer"] for one in found), findings(summary, "notices")) == (answers, notices)
    assert all(one["next_step"] for one in found if one["answer"] == "no")
    assert "no" not in answers.split() or "All is well" not in text_of(summary)


@pytest.mark.parametrize(
    ("facts", "text", "problems", "notices"),
    [
        ({}, "no; no continuous backup reports to it", [], ["cannot_be_restored"]),
        (reported(None), "no; the backup has no base yet", [], ["cannot_be_restored"]),
        (reported(), "yes; the backup is 0.3 s behind, and reports no verification", [], []),
        (reported(300, {}), "yes; the backup is 0.3 s behind, and is not verified yet", [], []),
        (reported(300, PASSED), "yes; the backup is 0.3 s behind, and was verified 5 h ago", [], []),
        (reported(600_000, PASSED), "no; the backup is 10 min behind", ["backup"], []),
        (reported(300, PASSED | {"is_damaged": True}), "no; the backup has failed", ["backup_damaged"], []),
        (reported(300, {"is_damaged": True, "is_overdue": True}), "no; the backup has failed", ["backup_damaged"], []),
        (
            reported(300, {"is_overdue": True}),
            "unknown; the backup is 0.3 s behind, but is not",
            ["backup_overdue"],
            [],
        ),
        (reported(300, {"obstacle": BackupVerification.NO_SPACE}), "yes; ", [], ["backup_unverified"]),
        (reported(300, {"obstacle": BackupVerification.ERROR, "is_overdue": True}), "unknown", ["backup_overdue"], []),
        ({"backup_silence_s": {"report": 2}}, "unknown; a backup runs, but its state needs a login", [], []),
        ({"backup_silence_s": {"start": 2}}, "unknown; the backup has not reported", [], ["backup_awaited"]),
        ({"backup_silence_s": {"start": 900}}, "no; the cluster expects a continuous backup", ["backup"], []),
    ],
)
def test_restore_answer_follows_the_backups_report(facts, text, problems, notices):
    summary = status(b=facts)
    answer = summary["readiness"]["restore"]
    assert answer["text"].startswith(text)
    assert (findings(summary, "problems"), findings(summary, "notices")) == (problems, notices)
    assert summary["healthy"] == (not problems)
    assert answer["answer"] != "no" or answer["next_step"] in text_of(summary)
    assert ("All is well" in text_of(summary)) == (answer["answer"] == "yes" and not notices)


@pytest.mark.parametrize(
    ("arguments", "answer"),
    [
        ({"every": {"release": ""}}, "unknown"),
        ({"every": {"state": "replica", "caught_up_at": NOW}}, "not_applicable"),
        ({"every": {"state": "replica", "caught_up_at": NOW}, "a": reported()}, "yes"),
        ({"every": {"has_leader": False, "backup_silence_s": {"start": 900}}}, "unknown"),
        ({"names": "a", "a": {"backup_silence_s": {"start": 900}}, "membership_error": "denied"}, "unknown"),
    ],
    ids=["etcd", "standby", "standby with a backup", "no leader", "backup reports to an unlisted member"],
)
def test_missing_report_is_no_finding_where_none_can_be_expected(arguments, answer):
    summary = status(**arguments)
    assert summary["readiness"]["restore"]["answer"] == answer
    assert not {"backup", "cannot_be_restored"} & {*findings(summary, "problems"), *findings(summary, "notices")}


def test_text_aligns_the_three_answers():
    summary = status(every={"admission": Admission.NO_JOIN}, a=reported(300, PASSED))
    assert text_of(summary).endswith(
        "\nCan lose a member:   yes"
        "\nCan replace a disk:  after `member remove` and `member add`"
        "\nCan be restored:     yes; the backup is 0.3 s behind, and was verified 5 h ago"
        "\n\nAll is well.\n"
    )
