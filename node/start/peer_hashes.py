"""Asking the other members for the hashes of their data, each on its peer URLs."""

from collections.abc import Callable
from typing import NamedTuple

from kvorum.node.corruption import PeerHash
from kvorum.telemetry.log import Logger

Ask = Callable[[str, int], PeerHash | str]
"""Asks the member on a peer URL for its hash at a revision; raises OSError, ValueError, OverflowError and
HTTPException."""


class OtherMember(NamedTuple):
    """Another member and its peer URLs."""

    id: int
    urls: tuple[str, ...]


def ask_peer(member_id: int, peer: OtherMember, revision: int, ask: Ask, log: Logger) -> PeerHash | str:
    """What a member answers `member_id` on the first URL that gives a hash; else why the last one gave none."""
    from http.client import HTTPException  # with it comes all that reads mail, and each front loads this module

    reason = ""
    for url in peer.urls:
        try:
            told = ask(url, revision)
        except (OSError, ValueError, OverflowError, HTTPException) as error:
            told = str(error) or type(error).__name__
        if isinstance(told, PeerHash):
            return told
        reason = told
        log.warn(
            "failed hash kv request",
            local_member_id=f"{member_id:x}",
            requested_revision=revision,
            remote_peer_endpoint=url,
            error=reason,
        )
    return reason
