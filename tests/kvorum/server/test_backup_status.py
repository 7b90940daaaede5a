"""The status of a continuous backup that the cluster expects."""

import pytest

from tests.kvorum.server.test_status import members, summary

REPORT = {"age_s": 1, "reported_s_ago": 1}


def expecting(*silences):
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
    found = summary(expecting(*silences))
    assert [[one["kind"] for one in found[group]] for group in ("problems", "notices")] == [problems, notices]
    assert all("`kvorumctl backup forget`" in problem["next_step"] for problem in found["problems"])


def test_member_that_is_cut_off_does_not_revive_a_forgotten_backup():
    facts = expecting(("start", 900))
    facts[0].has_leader = False
    assert [problem["kind"] for problem in summary(facts)["problems"]] == ["cut_off"]


def test_first_expiry_counts_the_certificate_of_the_backup():
    facts = members(b={"backup": REPORT | {"certificate_expires_at": 1_800_000_500}})
    assert summary(facts)["certificates_expire_in_s"] == 500
