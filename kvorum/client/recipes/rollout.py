"""The reports in which agents state which version of a prefix they have applied, and their evaluation. It is pure.

An agent writes its reports under `/agents/NAME/`, which only it may write. A report's key therefore names its agent,
and its value is untrusted.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from enum import IntEnum
from hashlib import sha256
from operator import attrgetter, countOf
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from kvorum.client.values import KeyValue

AGENTS: Final = b"/agents/"
_FOLDER: Final = b"render"

MAX_ERROR_CHARACTERS: Final = 300
MAX_NAME_CHARACTERS: Final = 100
MAX_LISTED: Final = 10
"""A summary names this many of the prefixes that agents follow instead."""


class Versions(NamedTuple):
    """The digests of one prefix at an agent. Each is empty if the agent has none."""

    applied: str = ""
    attempted: str = ""


class Report(NamedTuple):
    prefixes: Mapping[bytes, Versions]
    error: str = ""
    """Why the attempted versions are not applied."""


class Progress(IntEnum):
    """Of an agent. One with several reports has the highest of theirs."""

    CURRENT = 0
    BEHIND = 1
    LOST = 2
    """Its report has been deleted, as when its lease ends."""
    FAILED = 3


class Agent(NamedTuple):
    name: str
    progress: Progress
    error: str = ""


def digest_of(items: Iterable[KeyValue]) -> str:
    """Identifies a prefix's contents by its keys and their revisions, so that a deletion changes it too.

    It omits the values, because others can read a report, and could guess a secret from it.
    """
    digest = Digest()
    for key, revision in sorted((item.key, item.mod_revision) for item in items):
        digest.add(key, revision)
    return digest.text()


class Digest:
    """Computes `digest_of` in steps. The keys must be added in ascending order."""

    def __init__(self) -> None:
        self._hash = sha256()

    def add(self, key: bytes, mod_revision: int) -> None:
        self._hash.update(b"%d %d %b" % (mod_revision, len(key), key))

    def text(self) -> str:
        return self._hash.hexdigest()[:32]


def report_key(agent: str, renderer: str) -> bytes:
    """`renderer` tells apart the reports of one user, which may have several renderers or machines."""
    return AGENTS + b"/".join((agent.encode(), _FOLDER, quote(renderer, safe="").encode()))


def is_report_key(key: bytes) -> bool:
    """Whether a key under AGENTS is in an agent's folder for reports."""
    return key.split(b"/", 4)[3:4] == [_FOLDER]


def encode_report(report: Report) -> bytes:
    prefixes = {quote(prefix): list(versions) for prefix, versions in report.prefixes.items()}
    return json.dumps({"prefixes": prefixes, "error": printable(report.error, MAX_ERROR_CHARACTERS)}).encode()


def decode_report(value: bytes) -> Report | None:
    """Returns None for anything else than a report."""
    try:
        document = json.loads(value)
        prefixes = {
            unquote(prefix, "latin-1").encode("latin-1"): Versions(*map(str, versions))
            for prefix, versions in document["prefixes"].items()
        }
        return Report(prefixes, printable(str(document["error"]), MAX_ERROR_CHARACTERS))
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None


def printable(text: str, max_characters: int) -> str:
    """Returns text from an agent or a key as one line of limited length, without control characters."""
    line = " ".join(text[: 4 * max_characters].split())
    escaped = "".join(character if character.isprintable() else ascii(character)[1:-1] for character in line)
    return escaped if len(escaped) <= max_characters else escaped[: max_characters - 1] + "…"


class Summary(NamedTuple):
    agents: list[Agent]
    """The failed ones first, and the current ones last."""
    other_prefixes: list[str]
    """If no agent follows the prefix, some of those that agents follow."""

    def count(self, progress: Progress) -> int:
        return countOf(map(attrgetter("progress"), self.agents), progress)

    def has_arrived(self, expected: int = 0) -> bool:
        """Without any report, nothing is known to have arrived."""
        return max(expected, 1) <= len(self.agents) == self.count(Progress.CURRENT)

    def headline(self, expected: int = 0) -> str:
        total = max(expected, len(self.agents))
        if not total:
            return "No agent reports on this prefix"
        parts = [f"{self.count(Progress.CURRENT):,} of {total:,} {'agent is' if total == 1 else 'agents are'} current"]
        for count, singular, plural in (
            (self.count(Progress.BEHIND), "is behind", "are behind"),
            (self.count(Progress.FAILED), "failed", "failed"),
            (self.count(Progress.LOST), "has stopped reporting", "have stopped reporting"),
            (total - len(self.agents), "has not reported", "have not reported"),
        ):
            if count:
                parts.append(f"{count:,} {singular if count == 1 else plural}")
        return "; ".join(parts)

    def fields(self, expected: int = 0, max_pending: int | None = None) -> dict[str, Any]:
        """The summary for programs and the console. It lists only the agents that are not current."""
        return {
            "arrived": self.has_arrived(expected),
            "headline": self.headline(expected),
            "agents": len(self.agents),
            "expected": expected,
            **{progress.name.lower(): self.count(progress) for progress in Progress},
            "pending": [
                {"agent": agent.name, "state": agent.progress.name.lower(), "error": agent.error}
                for agent in self.agents[:max_pending]
                if agent.progress is not Progress.CURRENT
            ],
            "other_prefixes": self.other_prefixes,
        }


class Tally:
    """Judges the reports on a prefix one at a time. An agent is current if it has applied an `accepted` digest."""

    def __init__(self, prefix: bytes, accepted: Container[str]) -> None:
        self._prefix = prefix
        self._accepted = accepted
        self._agents: dict[bytes, Agent] = {}

    def add(self, key: bytes, report: Report | None) -> None:
        """None stands for a report that has been deleted."""
        name = key.split(b"/")[2]
        agent = Agent(_text_of(name), *self._state_of(report))
        self._agents[name] = max(agent, self._agents.get(name, agent))

    def summary(self) -> Summary:
        return Summary(sorted(self._agents.values(), key=lambda agent: (-agent.progress, agent.name)), [])

    def _state_of(self, report: Report | None) -> tuple[Progress, str]:
        if report is None:
            return Progress.LOST, ""
        applied, attempted = report.prefixes[self._prefix]
        if applied in self._accepted:
            return Progress.CURRENT, ""
        if report.error and (not attempted or attempted in self._accepted):
            return Progress.FAILED, report.error
        return Progress.BEHIND, ""


class Rollout:
    """Follows the arrival of a prefix's contents, as they were at the first `evaluate`, or of any later ones."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._accepted: set[str] = set()
        self._decoded: dict[bytes, tuple[bytes, Report | None]] = {}
        self._reporting: set[bytes] = set()
        """The key of each report on the prefix that has existed since the beginning."""

    def evaluate(self, digest: str, keys_of_agents: Iterable[KeyValue]) -> Summary:
        """`digest` is that of the prefix now, and `keys_of_agents` has all keys under AGENTS."""
        self._accepted.add(digest)
        reports = self._reports_in(keys_of_agents)
        relevant = {key: report for key, report in reports.items() if self._prefix in report.prefixes}
        self._reporting |= relevant.keys()
        tally = Tally(self._prefix, self._accepted)
        for key in self._reporting:
            tally.add(key, relevant.get(key))
        agents = tally.summary().agents
        others = Counter(prefix for report in reports.values() for prefix in report.prefixes if not agents)
        return Summary(agents, [_text_of(prefix) for prefix, _ in others.most_common(MAX_LISTED)])

    def _reports_in(self, items: Iterable[KeyValue]) -> dict[bytes, Report]:
        """Decodes only the reports that have changed."""
        decoded = {}
        for item in items:
            if is_report_key(item.key):
                known = self._decoded.get(item.key)
                decoded[item.key] = (
                    known if known and known[0] == item.value else (item.value, decode_report(item.value))
                )
        self._decoded = decoded
        return {key: report for key, (_, report) in decoded.items() if report is not None}


def _text_of(name: bytes) -> str:
    return printable(name.decode(errors="backslashreplace"), MAX_NAME_CHARACTERS)
