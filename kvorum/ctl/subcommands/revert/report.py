"""The output of `kvorumctl revert`: a line of text or JSON for each key, and summaries."""

from __future__ import annotations

import json
from collections import Counter
from os.path import commonprefix
from typing import Any, Final

from kvorum.base.escapes import escape, quote
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.revert.plan import Difference, Past, Write
from kvorum.ctl.subcommands.revert.writer import Skip

ACTIONS: Final = ("create", "update", "delete")

EXCERPT_BYTES: Final = 40
CONTEXT_BYTES: Final = 10


def plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def quoted(data: bytes) -> str:
    """As `kvorumctl audit` prints a key, and accepts it for --key."""
    return quote(escape(data))


def _excerpt(value: bytes, start: int) -> str:
    text = quoted(value[start : start + EXCERPT_BYTES])
    if not start and len(value) <= EXCERPT_BYTES:
        return text
    before = "…" if start else ""
    after = "…" if len(value) > start + EXCERPT_BYTES else ""
    return f"{before}{text}{after} ({len(value)} bytes)"


def describe_values(difference: Difference) -> str:
    """The current value, then the one that replaces it. Long ones are cut to where they first differ."""
    write, current_value, current_lease = difference
    start = 0
    if current_value and write.value and current_value != write.value:
        common = len(commonprefix([current_value, write.value]))  # noqa: RUF071  # these are not paths
        start = common - CONTEXT_BYTES if common >= EXCERPT_BYTES else 0
    return " -> ".join(
        _excerpt(value, start) + (f" with lease {lease:016x}" if lease else "")
        for value, lease in ((current_value, current_lease), (write.value, write.lease))
        if value is not None
    )


class Report:
    def __init__(self, session: Session) -> None:
        self._session = session
        self.planned = Counter[str]()
        self.skipped = Counter[Skip]()
        self._taken_from_leases = 0

    def _print(self, text: str, fields: dict[str, Any]) -> None:
        self._session.write((json.dumps(fields) if self._session.format == "json" else text) + "\n")

    def difference(self, difference: Difference) -> None:
        write = difference.write
        action = "delete" if write.value is None else "update" if write.mod_revision else "create"
        self.planned[action] += 1
        self._taken_from_leases += difference.current_lease not in (0, write.lease)
        key = quoted(write.key)
        values = describe_values(difference)
        self._print(f"{action} {key}: {values}", {"action": action, "key": escape(write.key), "values": values})

    def skip(self, write: Write, reason: Skip) -> None:
        self.skipped[reason] += 1
        key = quoted(write.key)
        text = f"its lease {write.lease:016x} is gone" if reason is Skip.LEASE_GONE else reason.value
        self._print(f"skip {key}: {text}", {"action": "skip", "key": escape(write.key), "reason": reason.name.lower()})

    def made_permanent(self, write: Write) -> None:
        key = quoted(write.key)
        text = f"detach {key}: its lease {write.lease:016x} is gone, so it will never expire"
        self._print(text, {"action": "detach", "key": escape(write.key), "reason": Skip.LEASE_GONE.name.lower()})

    def plan(self, past: Past, transactions: int) -> None:
        revision = past.revision
        counts = {action: self.planned[action] for action in ACTIONS}
        lines = [f"Nothing to revert to revision {revision}."]
        if transactions:
            actions = ", ".join(f"{action} {count}" for action, count in counts.items())
            lines = [f"Reverting to revision {revision} takes {plural(transactions, 'transaction')}: {actions}."]
        if transactions > 1:
            lines.append("It is not atomic: clients will see the range partly reverted.")
        if self._taken_from_leases:
            keys = plural(self._taken_from_leases, "key")
            lines.append(f"It takes {keys} from a live lease, whose owner may hold a lock or a registration.")
        if self.skipped:
            lines.append(f"It skips {plural(self.skipped.total(), 'key')} whose lease is gone.")
        fields = {"to_revision": revision, **counts, "skip": self.skipped.total(), "transactions": transactions}
        if past.source:
            lines.insert(0, past.source)
        self._print("\n".join(lines), {**fields, "source": past.source} if past.source else fields)
        self._session.flush()

    def result(self, reverted: int) -> None:
        skipped = self.skipped.total()
        skipped_text = f", and skipped {skipped}" if skipped else ""
        text = f"Reverted {plural(reverted, 'key')}{skipped_text}."
        self._print(text, {"reverted": reverted, "skipped": skipped})
