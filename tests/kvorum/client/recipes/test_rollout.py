"""A rollout has arrived only if every agent reports the prefix's current keys."""

import json

import pytest

from kvorum import KeyValue
from kvorum.client.recipes.rollout import (
    MAX_ERROR_CHARACTERS,
    Progress,
    Report,
    Rollout,
    Versions,
    decode_report,
    digest_of,
    encode_report,
    report_key,
)

PREFIX = b"/config/\xff"


def item(key, value=b"", revision=1):
    return KeyValue(key, value, 1, revision, 1, 0)


def report(agent, applied, attempted="", error="", renderer="host", prefix=PREFIX):
    return item(report_key(agent, renderer), encode_report(Report({prefix: Versions(applied, attempted)}, error)))


def states(summary):
    return {agent.name: agent.progress for agent in summary.agents}


def test_digest_changes_with_a_put_or_a_deletion_but_not_with_the_order_or_a_value():
    one, two = item(b"a", revision=2), item(b"b", revision=3)
    assert digest_of([one, two]) == digest_of([two, one._replace(value=b"secret")])
    assert len({digest_of(items) for items in ([one, two], [two], [one, item(b"b", revision=4)], [])}) == 4


@pytest.mark.parametrize(
    ("fields", "progress"),
    [
        (("new", "new"), Progress.CURRENT),
        (("new", "new", "another prefix is empty"), Progress.CURRENT),
        (("old", "old"), Progress.BEHIND),
        (("old", "bad", "the change before has failed"), Progress.BEHIND),
        (("old", "new", "the check has failed"), Progress.FAILED),
        (("old", "", "permission denied"), Progress.FAILED),
        (("", ""), Progress.BEHIND),
    ],
)
def test_state_of_an_agent(fields, progress):
    summary = Rollout(PREFIX).evaluate("new", [report("a", *fields)])
    assert states(summary) == {"a": progress}
    assert summary.has_arrived() == (progress is Progress.CURRENT)


def test_no_reports_or_too_few_are_a_failure():
    empty = Rollout(PREFIX).evaluate("new", [report("a", "new", prefix=b"/other/"), item(b"/agents/a/state")])
    assert (empty.has_arrived(), empty.other_prefixes) == (False, ["/other/"])
    one = Rollout(PREFIX).evaluate("new", [report("a", "new")])
    assert one.has_arrived(1) and not one.has_arrived(2)
    assert one.headline(2) == "1 of 2 agents are current; 1 has not reported"


def test_agent_whose_report_is_deleted_is_lost_until_it_returns():
    rollout = Rollout(PREFIX)
    rollout.evaluate("new", [report("a", "new"), report("b", "old")])
    assert states(rollout.evaluate("new", [report("a", "new")])) == {"a": Progress.CURRENT, "b": Progress.LOST}
    assert rollout.evaluate("new", [report("a", "new"), report("b", "new")]).has_arrived()


def test_later_change_does_not_undo_the_arrival_of_the_first():
    rollout = Rollout(PREFIX)
    rollout.evaluate("new", [report("a", "new"), report("b", "old")])
    assert rollout.evaluate("newer", [report("a", "new"), report("b", "newer")]).has_arrived()


def test_agent_counts_once_and_with_its_worst_report():
    reports = [report("a", "new", renderer="b/render/c"), report("a", "old"), report("a/render/b", "new")]
    assert states(Rollout(PREFIX).evaluate("new", reports)) == {"a": Progress.BEHIND}


def test_headline_counts_each_state():
    reports = [report(f"a{number}", "new") for number in range(9997)]
    reports += [report("b", "old"), report("c", "old"), report("d", "old", "new", "failed")]
    summary = Rollout(PREFIX).evaluate("new", reports)
    assert summary.headline() == "9,997 of 10,000 agents are current; 2 are behind; 1 failed"
    assert [entry["agent"] for entry in summary.fields()["pending"]] == ["d", "b", "c"]


def test_names_and_errors_from_agents_are_capped_and_escaped():
    value = json.dumps({"prefixes": {"/config/%FF": ["", ""]}, "error": "\x1b[2J\n\u202e" + "x" * 10**5}).encode()
    (agent,) = Rollout(PREFIX).evaluate("new", [item(b"/agents/\x1b\xff/render/x", value)]).agents
    assert agent.name == "\\x1b\\xff" and agent.error.startswith("\\x1b[2J \\u202ex")
    assert len(agent.error) == MAX_ERROR_CHARACTERS
    assert len(encode_report(Report({}, "x" * 10**5))) < 2 * MAX_ERROR_CHARACTERS


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xff",
        b"[]",
        b"{}",
        b"[" * 10**6,
        b'{"prefixes": [], "error": ""}',
        b'{"prefixes": {"a": 1}, "error": ""}',
    ],
    ids=lambda value: repr(value[:20]),
)
def test_other_values_are_no_reports(value):
    assert decode_report(value) is None
