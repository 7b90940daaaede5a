"""What the status reports on replacing a disk, and on clients that can pose as peers."""

from dataclasses import replace

import pytest

from kvorum.server.status.facts import Facts
from kvorum.server.status.summary import Cluster

URL = "https://c:2380"


def cluster(*admissions, **last):
    """Healthy voters. The keywords are the facts in which the last one differs."""
    facts = [
        Facts(id=name, name=name, has_leader=True, release="1.0", admission=admission)
        for name, admission in zip("abc", admissions, strict=False)
    ]
    return [*facts[:-1], replace(facts[-1], **last)]


def summary(facts):
    return Cluster(facts, 0).summary()


@pytest.mark.parametrize(
    ("facts", "mode", "step"),
    [
        (cluster("automatic", "automatic", "automatic"), "automatic", ""),
        (cluster("automatic", "automatic", "", error="timed out"), "automatic", ""),
        (cluster("automatic", "automatic", "shared_ca"), "manual", "--peer-secret"),
        (cluster(*["allowed_names"] * 3), "manual", "--peer-secret"),
        (cluster(*["unverified"] * 3), "manual", "mTLS"),
        (cluster("automatic", "automatic", "no_join"), "manual", "--join"),
        (cluster("shared_ca", "shared_ca", ""), "manual", "--peer-secret"),
        (cluster("shared_ca", "shared_ca", "", release="0.31.0"), "impossible", "upgrade"),
        (cluster("automatic", "automatic"), "impossible", "Add members"),
        (cluster("automatic"), "impossible", "Add members"),
        (cluster("", "", ""), "unknown", ""),
        ([Facts(endpoint="a:1", error="timed out")], "unknown", ""),
    ],
)
def test_least_capable_voter_decides_how_a_disk_is_replaced(facts, mode, step):
    replacement = summary(facts)["replacement"]
    assert replacement["mode"] == mode and step in replacement["next_step"]


@pytest.mark.parametrize(
    ("admission", "text"),
    [("shared_ca", "share a CA"), ("unverified", "verifies no"), ("allowed_names", ""), ("automatic", "")],
)
def test_clients_that_can_pose_as_peers_are_a_notice(admission, text):
    found = summary(cluster(*[admission] * 3))
    notices = [notice["text"] for notice in found["notices"] if notice["kind"] == "peer_trust"]
    assert found["healthy"] and len(notices) == bool(text)
    assert all(text in notice and "any client can pose as a peer" in notice for notice in notices)


@pytest.mark.parametrize("fault", [{"error": "connection refused"}, {"needs_repair": True}])
@pytest.mark.parametrize("admission", ["automatic", "shared_ca"])
def test_step_for_a_failed_member_has_the_commands_only_if_they_are_needed(admission, fault):
    (problem,) = summary(cluster(*[admission] * 3, peer_urls=[URL], **fault))["problems"]
    commands = f"`kvorumctl member remove c` and `kvorumctl member add c --peer-urls={URL}`"
    assert (commands in problem["next_step"]) == (admission == "shared_ca")


def test_admission_comes_from_the_metric():
    facts = Facts()
    facts.add_metrics([("kvorum_join_admission", {"rule": "shared_ca"}, 1)])
    assert facts.admission == "shared_ca"
