"""Collects the steps and notes of a plan, and leaves out every change that the machine already has."""

from __future__ import annotations

import copy
import hashlib
from enum import Enum, auto
from typing import Final, NamedTuple

from kvorum.install.interfaces import Machine
from kvorum.install.steps import Link, Remove, Step, Write

_STAMP: Final = "# kvorum updates this file unless you edit it. Checksum: "


class Locking(Enum):
    """Whether a running member stops under the cluster's restart lock."""

    REQUIRED = auto()
    IF_GRANTED = auto()
    """The member may stop without the lock in a cluster that grants none, but only if the quorum does not need it."""
    SKIPPED = auto()


class SettingChange(NamedTuple):
    role: str
    name: str
    old: str | None
    new: str | None


class Changes:
    def __init__(
        self,
        machine: Machine,
        *,
        locking: Locking = Locking.REQUIRED,
        without_mtls: bool = False,
        features_unused: bool = False,
    ) -> None:
        self.machine = machine
        self.locking = locking
        self.without_mtls = without_mtls
        self.features_unused = features_unused
        self.features_in_use: frozenset[str] | None = None
        """As the cluster of this machine's member reports them."""
        self.steps: list[Step] = []
        self.notes: list[str] = []
        self.settings: list[SettingChange] = []
        self._earlier_steps: list[Step] = []

    def draft(self) -> Changes:
        """Returns a view that sees the steps so far and shares the notes and settings, but collects its own steps."""
        draft = copy.copy(self)
        draft._earlier_steps = self._earlier_steps + self.steps
        draft.steps = []
        return draft

    def add(self, step: Step) -> None:
        """Adds a step that several roles may need."""
        if step not in self._earlier_steps + self.steps:
            self.steps.append(step)

    def read(self, path: str) -> bytes | None:
        """The file's content after the steps so far."""
        for step in reversed(self._earlier_steps + self.steps):
            if isinstance(step, Write | Remove) and step.path == path:
                return step.content if isinstance(step, Write) else None
        return self.machine.read(path)

    def text(self, path: str) -> str:
        return (self.read(path) or b"").decode(errors="surrogateescape")

    def write(self, path: str, content: str | bytes, owner: str = "") -> None:
        data = content.encode(errors="surrogateescape") if isinstance(content, str) else content
        if self.read(path) != data:
            self.steps.append(Write(path, data, owner))

    def generate(self, path: str, text: str, owner: str = "") -> None:
        """Writes a file unless the operator has written or edited it."""
        if self.read(path) is None or is_unedited(self.text(path)):
            self.write(path, stamped(text), owner)

    def remove(self, path: str) -> None:
        if self.machine.link_target(path) or self.machine.info(path):
            self.add(Remove(path))

    def link(self, path: str, target: str) -> None:
        if self.machine.link_target(path) != target:
            self.add(Link(path, target))


def digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def stamped(text: str) -> str:
    """The checksum is in the file itself, so that an interrupted run cannot separate the two."""
    return f"{_STAMP}{digest(text)}\n{text}"


def is_unedited(text: str) -> bool:
    return text == stamped(text.partition("\n")[2])
