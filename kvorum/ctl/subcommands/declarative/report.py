"""Formats a plan for people and for programs."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from typing import Any, Final

from kvorum.base.quoting import quoted
from kvorum.ctl.subcommands.declarative import model
from kvorum.ctl.subcommands.declarative.model import Change, Kind, Note, Plan, Step

_SIGNS: Final = {"add": "+", "change": "~", "remove": "-"}


def format_diff(plan: Plan) -> str:
    lines = [
        *map(_change_text, plan.changes),
        *(f"Skipped {note_text(note)}" for note in plan.skipped),
        *(f"Not in the file: {note_text(note)}" for note in plan.unlisted),
    ]
    return "".join(f"{line}\n" for line in lines)


def format_summary(plan: Plan, *, is_applied: bool) -> str:
    undeclared = f"The file is complete, but lacks {len(plan.undeclared)} of the above\n" if plan.undeclared else ""
    return _format_counts(plan, is_applied=is_applied) + undeclared


def _format_counts(plan: Plan, *, is_applied: bool) -> str:
    if not plan.changes:
        return "No changes\n"
    counts = Counter(change.action for change in plan.changes)
    if is_applied:
        return f"Applied: {counts['add']} added, {counts['change']} changed, {counts['remove']} removed\n"
    return f"Not applied: {counts['add']} to add, {counts['change']} to change, {counts['remove']} to remove\n"


def fields(plan: Plan, *, is_applied: bool) -> dict[str, Any]:
    return {
        "changed": bool(plan.changes),
        "dry_run": not is_applied,
        "changes": [change._asdict() for change in plan.changes],
        "skipped": [note._asdict() for note in plan.skipped],
        "unlisted": [note._asdict() for note in plan.unlisted],
        "undeclared": [note._asdict() for note in plan.undeclared],
        "warnings": [note._asdict() for note in plan.warnings],
    }


def password_notes(plan: Plan, keyspace: str) -> list[Note]:
    """A warning for each user that gets a random password. `keyspace` is the value of --keyspace."""
    notes = []
    for user in plan.new_passwords:
        words = ["kvorumctl", *([f"--keyspace={keyspace}"] if keyspace else []), "user", "passwd"]
        words += ["--", user] if user.startswith("-") else [user]
        command = shlex.join(words) if user.isprintable() else "kvorumctl user passwd"
        notes.append(Note("user", user, f"it gets a random password. Set one with `{command}`"))
    return notes


def note_text(note: Note) -> str:
    return f"{_subject(note.kind, note.name)}: {note.text}"


def step_subject(step: Step) -> str:
    match step:
        case model.UpdateCluster():
            return "cluster"
        case model.CreateKeyspace(name) | model.UpdateKeyspace(name):
            return _subject("keyspace", name)
        case model.AddRole(name) | model.DeleteRole(name) | model.SetPermission(name):
            return _subject("role", name)
        case model.RevokeNames():
            return "revoking names"
        case _:
            return _subject("user", step.user)


def _change_text(change: Change) -> str:
    texts = [text for text in (change.before, change.after) if text is not None]
    values = " -> ".join(map(_name_text, texts) if change.setting == "role" else texts)
    details = f"{change.setting} {values}".strip()
    return f"{_SIGNS[change.action]} {_subject(change.kind, change.name)}{f': {details}' if details else ''}"


def _subject(kind: Kind, name: str) -> str:
    return f"{kind} {_name_text(name)}" if name else kind


def _name_text(name: str) -> str:
    return name if re.fullmatch(r"[\w.@*-]+", name) else quoted(name)
