"""The facts from which `kvorumctl cluster status` is made, and its JSON."""

from kvorum.server.status.facts import Facts
from kvorum.server.status.readiness import QUESTIONS

NOW = 1_800_000_000

_UNREADY = {question.notice_kind for question in QUESTIONS}


def members(names="abc", **overrides):
    """Healthy voters, of which `a` leads. A keyword has the facts in which that member differs."""
    healthy = {"has_leader": True, "term": 2, "committed": 5000, "applied": 5000, "release": "1.0"}
    return [
        Facts(**{"id": name, "name": name, "is_leader": name == "a", **healthy, **overrides.get(name, {})})
        for name in names
    ]


def findings(summary):
    """The problems and notices, except those that every test cluster has for its size or its lack of a backup."""
    return [one for one in summary["problems"] + summary["notices"] if one["kind"] not in _UNREADY]


def is_well(summary):
    """Whether the status would say "All is well" if the cluster had three voters and a backup."""
    return not summary["missing"] and all(one["kind"] == "keyspaces_no_retention" for one in findings(summary))
