"""Formats a plan for the operator, or as JSON for configuration management."""

import json

from kvorum import __version__
from kvorum.install.changes import Changes, SettingChange


def introduction(changes: Changes, *, dry_run: bool) -> str:
    """Returns the text that precedes the steps. It has the warnings, so that they come before anything stops."""
    lines = _warnings(changes)
    if changes.settings:
        lines.append("Changed settings:")
        lines += map(_setting_line, changes.settings)
    lines.append("Would do:" if dry_run else "Steps:")
    return "\n".join(lines)


def conclusion(changes: Changes, outcome: str, *, dry_run: bool) -> str:
    notes = _other_notes(changes)
    if not _steps(changes):
        notes.insert(0, "Nothing had to change.")
    elif dry_run:
        notes[-1] = "Nothing was changed. Next: run this command without --dry-run."
    else:
        notes.insert(0, outcome)
    return "\n".join(notes)


def as_json(changes: Changes, *, dry_run: bool) -> str:
    """In a dry run, `changed` is whether the command would change anything."""
    result = {
        "changed": bool(_steps(changes)),
        "dry_run": dry_run,
        "release": __version__,
        "settings": [change._asdict() for change in changes.settings],
        "steps": _steps(changes),
        "warnings": [text.removeprefix("Warning: ") for text in _warnings(changes)],
        "notes": _other_notes(changes),
    }
    return json.dumps(result)


def _setting_line(change: SettingChange) -> str:
    start = f"  {change.role} {change.name}:"
    if change.new is None:
        return f"{start} removed (was {change.old})"
    if change.old is None:
        return f"{start} {change.new}"
    return f"{start} {change.new} (was {change.old})"


def _steps(changes: Changes) -> list[str]:
    return [text for text in map(str, changes.steps) if text]


def _warnings(changes: Changes) -> list[str]:
    return [note for note in dict.fromkeys(changes.notes) if note.startswith("Warning: ")]


def _other_notes(changes: Changes) -> list[str]:
    return [note for note in dict.fromkeys(changes.notes) if not note.startswith("Warning: ")]
