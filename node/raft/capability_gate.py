"""Rejects requests that some member could not apply, before they are proposed.

Every proposal passes here, at the member that received it and again at the leader. Batches are parsed only while a
capability is missing. A member counts with the capabilities that it published last, also while it is down. One that has
never started does not count: it checks the cluster when it joins.

Release 0.1.0 publishes nothing, and only its later builds have `PROBED_CAPABILITIES`. Exactly those builds respond to a
peer's query for their applied index, so that query serves as a probe.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.base.telemetry.log import Logger
from kvorum.errors import Code, Status
from kvorum.node import capabilities
from kvorum.node.capabilities import AUTH, DOWNGRADE, LEASE_CHECKPOINT, Capability
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import RECORD, Batch, iter_batches
from kvorum.node.membership import Membership
from kvorum.node.raft.proposals import ProposalQueue, QueuedBatch, split

PROBED_CAPABILITIES: Final = frozenset({AUTH.name, DOWNGRADE.name, LEASE_CHECKPOINT.name})

GRACE_S: Final = 2.0
"""After a member connects, requests wait this long for it to publish or respond to the probe."""

PROBE_INTERVAL_S: Final = 10.0
"""Between probes after the grace period: a member that does not know the probe logs a warning for each."""


@dataclass(slots=True)
class _Probe:
    """The probing of one connection: the next one may lead to another release."""

    connected_since: float
    grace_until: float
    next_at: float = 0.0
    responded: bool = False


class _MissingCapability(NamedTuple):
    capability: Capability
    status: Status
    is_final: bool


class CapabilityGate:
    """The proposal filter. `probe` queries a member's applied index; `reject` fails a batch at its origin."""

    def __init__(
        self,
        member_id: int,
        connected_since: Callable[[int], float | None],
        probe: Callable[[int], None],
        reject: Callable[[Batch, Status], None],
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._id = member_id
        self._connected_since = connected_since
        self._send_probe = probe
        self._reject = reject
        self._now = now
        self._logger = logger
        self._probes: dict[int, _Probe] = {}
        self._missing: list[_MissingCapability] = []
        self._waiting = ProposalQueue()
        self._logged: dict[str, Status] = {}

    def on_probe_response(self, member: int) -> None:
        """Takes effect at the next `update`."""
        if member in self._probes:
            self._probes[member].responded = True

    def update(self, membership: Membership) -> list[QueuedBatch]:
        """Call at each tick and when members have published. Returns the waiting proposals that may now proceed."""
        now = self._now()
        # A capability that the store already requires cannot be withheld: logins must work while a member is down.
        in_use = capabilities.required_by(membership.store_format)
        self._probes = {member: probe for member, probe in self._probes.items() if membership.get(member) is not None}
        peers = list(self._peer_capabilities(membership, now))
        self._missing = []
        for capability in capabilities.CAPABILITIES:
            lacking = [(text, is_final) for text, names, is_final in peers if capability.name not in names]
            if lacking and capability.name not in in_use and (capability.ops or capability.record_flags):
                members = ", ".join(text for text, _ in lacking)
                message = f'kvorum: capability "{capability.name}" requires an upgrade of {members}'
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
                self._probes.pop(member.ID, None)
                yield f"{name}, release {release.version})", release.capabilities, True
            elif (probe := self._probe_if_due(member.ID, now)) is not None:
                release_text = "release 0.1.0" if version else "release unknown"
                yield (
                    f"{name}, {release_text})",
                    PROBED_CAPABILITIES if probe.responded else frozenset(),
                    now >= probe.grace_until,
                )
            elif version:
                yield f"{name}, release 0.1.0, unreachable)", frozenset(), True

    def _probe_if_due(self, member: int, now: float) -> _Probe | None:
        probe = self._probes.get(member)
        since = self._connected_since(member)
        if since is not None:
            if probe is None or probe.connected_since != since:
                probe = self._probes[member] = _Probe(since, now + GRACE_S)
            if not probe.responded and now >= probe.next_at:
                probe.next_at = now if now < probe.grace_until else now + PROBE_INTERVAL_S
                self._send_probe(member)
        return probe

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
