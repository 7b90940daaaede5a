"""Rejects requests that some member could not apply, before they are proposed.

Every proposal passes here, at the member that received it and again at the leader. Batches are parsed only while a
capability is missing. A member counts with the capabilities that it published last, also while it is down. One that has
never started does not count: it checks the cluster when it joins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvorum.base.telemetry.log import Logger
from kvorum.errors import NEEDS_UPGRADE, Code, Status
from kvorum.node import capabilities
from kvorum.node.capabilities import Capability
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import RECORD, Batch, iter_batches
from kvorum.node.membership import Membership
from kvorum.node.raft.proposals import ProposalQueue, QueuedBatch, split

GRACE_S: Final = 2.0
"""After a member connects, requests wait this long for it to publish its capabilities."""

_BASELINE_NAMES: Final = frozenset(capability.name for capability in capabilities.BASELINE)
"""A running member has at least these, also while it still receives the snapshot that precedes its publication."""


class _MissingCapability(NamedTuple):
    capability: Capability
    status: Status
    is_final: bool


class CapabilityGate:
    """The proposal filter. `reject` fails a batch at its origin."""

    def __init__(
        self,
        member_id: int,
        connected_since: Callable[[int], float | None],
        reject: Callable[[Batch, Status], None],
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._id = member_id
        self._connected_since = connected_since
        self._reject = reject
        self._now = now
        self._logger = logger
        self._missing: list[_MissingCapability] = []
        self._waiting = ProposalQueue()
        self._logged: dict[str, Status] = {}

    def update(self, membership: Membership) -> list[QueuedBatch]:
        """Call at each tick and when members have published. Returns the waiting proposals that may now proceed."""
        now = self._now()
        # A capability that the store already requires cannot be withheld: logins must work while a member is down.
        in_use = capabilities.required_by(membership.store_format)
        peers = list(self._peer_capabilities(membership, now))
        self._missing = []
        for capability in capabilities.CAPABILITIES:
            lacking = [(text, is_final) for text, names, is_final in peers if capability.name not in names]
            if lacking and capability.name not in in_use and (capability.ops or capability.record_flags):
                members = ", ".join(text for text, _ in lacking)
                message = f'kvorum: capability "{capability.name}" {NEEDS_UPGRADE} {members}'
                is_final = any(is_final for _, is_final in lacking)
                self._missing.append(
                    _MissingCapability(capability, Status(Code.FAILED_PRECONDITION, message), is_final)
                )
        return self.admit(self._waiting.take(now))

    def admit(self, proposals: list[QueuedBatch]) -> list[QueuedBatch]:
        """Returns the requests that every member can apply; the others are rejected, or wait for `update`."""
        if not self._missing:
            return proposals
        admitted = []
        for missing, part in split(proposals, self._missing_for):
            if missing is None:
                admitted.append(part)
            # Apply's proposals never wait: they are valid only under the current leader.
            elif missing.is_final or part.sender == Process.APPLY or not self._waiting.enqueue(part):
                self._reject(next(iter_batches(part.data)), missing.status)
                self._log_once(missing)
        return admitted

    def _peer_capabilities(self, membership: Membership, now: float) -> Iterator[tuple[str, frozenset[str], bool]]:
        """For each member that counts: its description, its capabilities, and whether its grace period is over."""
        for member in membership.members():
            if member.ID == self._id:
                continue
            name = f"member {member.ID:x} ({member.name or 'unnamed'}"
            version = membership.version_of(member.ID)
            if (release := capabilities.release_of(version)) is not None:
                yield f"{name}, release {release.version})", release.capabilities, True
            elif (connected_since := self._connected_since(member.ID)) is not None:
                yield f"{name}, release unknown)", _BASELINE_NAMES, now >= connected_since + GRACE_S
            elif version:  # the stores of the first release have no capabilities
                yield f"{name}, release unknown, unreachable)", frozenset(), True

    def _missing_for(self, record: bytes) -> _MissingCapability | None:
        _, op, flags, _ = RECORD.unpack_from(record)
        for missing in self._missing:
            if op in missing.capability.ops or flags & missing.capability.record_flags:
                return missing
        return None

    def _log_once(self, missing: _MissingCapability) -> None:
        if self._logged.get(missing.capability.name) != missing.status:
            self._logged[missing.capability.name] = missing.status
            self._logger.warn("rejected a request that a member does not support", error=missing.status.message)
