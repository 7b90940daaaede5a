"""The installer's record of a role's last start, which shows a later run whether a restart is still due."""

from __future__ import annotations

import json
from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.interfaces import Machine
from kvorum.install.layout import Role
from kvorum.install.steps import WriteRecord


class Progress(Enum):
    """How far the last run has got with a role."""

    CHANGED = auto()
    """Its files may have changed, and it has not been restarted since. A role without a record is in this state."""
    STARTING = auto()
    """It was restarted, and has not become ready. A server that has failed to start stays in this state."""
    CHANGED_WHILE_STARTING = auto()
    """Its files were changed again after such a start."""
    DONE = auto()

    @property
    def is_restart_due(self) -> bool:
        return self in (Progress.CHANGED, Progress.CHANGED_WHILE_STARTING)

    @property
    def has_unfinished_start(self) -> bool:
        return self in (Progress.STARTING, Progress.CHANGED_WHILE_STARTING)

    def after_change(self) -> Progress:
        return Progress.CHANGED_WHILE_STARTING if self.has_unfinished_start else Progress.CHANGED


class Record(NamedTuple):
    version: str = ""
    """Empty if the installer has never started the role."""
    features: Mapping[str, bool] = {}
    progress: Progress = Progress.CHANGED
    inputs_digest: str = ""
    """A digest of the release, unit and settings with which it was started. It is not stored while a restart is due."""
    good_release: str = ""
    """The path of the release with which it last started successfully."""
    settings: Mapping[str, str] | None = None
    """Those of that start, without secrets. None if they are unknown."""


def read_record(machine: Machine, role: Role) -> Record:
    """Returns the role's record, or an empty one. Raises CommandFailed if the file is damaged."""
    try:
        fields = dict(json.loads(machine.read(role.record_file) or "{}"))
    except ValueError, TypeError:
        raise CommandFailed(f"{role.record_file} is damaged: delete it") from None
    inputs_digest = fields.get("started_with", "")
    progress = Progress.STARTING if fields.get("is_starting") else Progress.DONE
    if not inputs_digest:
        progress = progress.after_change()
    return Record(
        version=fields.get("version", ""),
        features=fields.get("features", {}),
        progress=progress,
        inputs_digest=inputs_digest,
        good_release=fields.get("good_release", ""),
        settings=fields.get("settings"),
    )


def write_record(role: Role, record: Record) -> WriteRecord:
    """Returns the step that stores a record. Earlier releases read it after a rollback, so keys may only be added."""
    fields = {
        "version": record.version,
        "features": record.features,
        "started_with": "" if record.progress.is_restart_due else record.inputs_digest,
        "is_starting": record.progress.has_unfinished_start,
        "good_release": record.good_release,
        "settings": record.settings,
    }
    return WriteRecord(role.record_file, json.dumps(fields).encode(), "root")
