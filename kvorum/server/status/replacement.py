"""Judges how a member's lost disk can be replaced, and whether clients can pose as peers."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from kvorum.base.protocol.admission import NEEDS_PERMISSION, Admission
from kvorum.server.status.facts import Facts

MIN_VOTERS: Final = 3
"""The other voters must be a quorum that can remove the lost one."""

_SEPARATE_PEERS: Final = 'Use --peer-secret: see "Give the peers their own CA" in the manual.'
_VERIFY_PEERS: Final = 'Require mTLS on the peer port: see "Enable TLS on a running cluster" in the manual.'


class Replacement(NamedTuple):
    mode: Literal["automatic", "manual", "impossible", "unknown"]
    """A manual replacement takes `member remove` and `member add`."""
    reason: str = ""
    next_step: str = ""
    """The step toward automatic replacements."""


def judge_replacement(voters: Sequence[Facts]) -> Replacement:
    """Any voter may be the leader at the next failure, so the least capable one decides."""
    responding = [voter for voter in voters if not voter.error]
    if not responding:
        return Replacement("unknown", "no voter reports its state")
    if len(voters) < MIN_VOTERS:
        reason = f"the others are no quorum with fewer than {MIN_VOTERS} voters"
        return Replacement("impossible", reason, f"Add members until there are {MIN_VOTERS}.")
    # etcd has no --join. An earlier release does not report its admission, nor does a member that is starting.
    admissions = {voter.admission if voter.release else Admission.NO_JOIN for voter in responding}
    reasons = [reason for admission, reason in NEEDS_PERMISSION.items() if admission in admissions]
    if reasons and any(not voter.admission for voter in responding) and len({one.release for one in responding}) > 1:
        reason = f"{reasons[0]}, and a leader of an earlier release admits no member then"
        return Replacement("impossible", reason, "Finish the rolling upgrade.")
    if not any(voter.release for voter in responding):
        return Replacement("manual", "etcd replaces no member by itself")
    if Admission.NO_JOIN in admissions:
        return Replacement("manual", "not every voter runs with --join", "Add --join to each member.")
    if reasons:
        step = _VERIFY_PEERS if Admission.UNVERIFIED in admissions else _SEPARATE_PEERS
        return Replacement("manual", reasons[0], step)
    if Admission.AUTOMATIC in admissions:
        return Replacement("automatic")
    return Replacement("unknown", "the members do not report it, which needs release 0.39.0")


def lost_disk_step(replacement: Replacement, member: Facts) -> str:
    """The advice in case this member, which does not respond, has lost its disk."""
    if replacement.mode == "automatic" or not member.name:  # Without a name, it was added and has never started.
        return "It may start with an empty disk."
    if replacement.mode == "manual":
        return f"If its disk is lost, run {replacement_commands(member)}, and start it with an empty one."
    return 'If its disk is lost, see "Replace a failed member" in the manual.'


def replacement_commands(member: Facts) -> str:
    arguments = shlex.join((member.name, f"--peer-urls={','.join(member.peer_urls)}"))
    return f"`kvorumctl member remove {member.id}` and `kvorumctl member add {arguments}`"


def peer_trust_findings(members: Sequence[Facts]) -> Iterator[tuple[str, str, str]]:
    """Yields the kind, the text and the next step of a notice for each way around authentication."""
    admissions = {member.admission for member in members}
    if Admission.SHARED_CA in admissions:
        text = "clients and peers share a CA, so any client can pose as a peer and bypass authentication"
        yield "peer_trust", text, f"{_SEPARATE_PEERS} That also makes repairs automatic."
    if Admission.UNVERIFIED in admissions:
        text = "the peer port verifies no certificates, so any client can pose as a peer and bypass authentication"
        yield "peer_trust", text, _VERIFY_PEERS
