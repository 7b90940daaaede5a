"""The handshake metadata of peer streams (cluster ID, member IDs, version) and its validation."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from kvorum import API_VERSION
from kvorum.base.net.urls import parse_urls
from kvorum.base.wire.grpc.codec import Metadata
from kvorum.errors import Code
from kvorum.node.identity import MEMBER_REMOVED

CLUSTER: Final = "kvorum-cluster-id"
FROM: Final = "kvorum-from-member"
TO: Final = "kvorum-to-member"
VERSION: Final = "kvorum-api-version"
URLS: Final = "kvorum-from-urls"
"""The sender's comma-separated peer URLs, so that a member that does not know it yet can respond."""
URLS_INDEX: Final = "kvorum-from-urls-index"
"""The log index at which `URLS` were registered or still valid, in hexadecimal."""
ADVERTISED_URLS: Final = "kvorum-from-advertised-urls"
"""The peer URLs in the sender's settings. Those of a clone on another machine differ from the registered ones."""

MEMBER_MOVED: Final = "the member has moved, and another machine runs under its ID"

URLS_MAX: Final = 16
URL_MAX_BYTES: Final = 1024

_HEXADECIMAL: Final = re.compile("[0-9a-f]{1,16}")


class StreamRejected(Exception):
    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    cluster_id: int
    member_id: int
    version: str = API_VERSION

    def metadata(self, to: int) -> dict[str, str]:
        return {
            CLUSTER: f"{self.cluster_id:x}",
            FROM: f"{self.member_id:x}",
            TO: f"{to:x}",
            VERSION: self.version,
        }

    def validate_sender(self, metadata: Metadata, removed: Collection[int]) -> int:
        """Validates an incoming stream's metadata and returns the sender's ID. Raises StreamRejected.

        Checks go from general to specific, so only a member of this cluster that addresses this member can learn of its
        removal.
        """
        version = _required_text(metadata, VERSION)
        cluster, sender, to = (_required_id(metadata, name) for name in (CLUSTER, FROM, TO))
        if version.partition(".")[0] != self.version.partition(".")[0]:
            text = f"member {self.member_id:x} uses API version {self.version}, not {_sanitize(version)}"
        elif cluster != self.cluster_id:
            text = f"member {self.member_id:x} belongs to cluster {self.cluster_id:x}, not cluster {cluster:x}"
        elif to != self.member_id:
            text = f"this is member {self.member_id:x}, not member {to:x}"
        elif sender == self.member_id:
            text = f"member {self.member_id:x} connected to itself"
        elif sender in removed:
            text = MEMBER_REMOVED
        else:
            return sender
        raise StreamRejected(Code.FAILED_PRECONDITION, text)


def format_urls(urls: Iterable[str]) -> str:
    accepted = [url for url in urls if url.isascii() and "," not in url and len(url) <= URL_MAX_BYTES]
    return ",".join(accepted[:URLS_MAX])


def sender_cluster(metadata: Metadata) -> int:
    """Raises StreamRejected."""
    return _required_id(metadata, CLUSTER)


def receiver_id(metadata: Metadata) -> int:
    """Raises StreamRejected."""
    return _required_id(metadata, TO)


def sender_urls_index(metadata: Metadata) -> int:
    """0 if absent. Raises StreamRejected."""
    return _required_id(metadata, URLS_INDEX) if URLS_INDEX in metadata else 0


def sender_urls(metadata: Metadata, name: str = URLS) -> tuple[str, ...]:
    """The sender's peer URLs; empty if absent. Raises StreamRejected."""
    if name not in metadata:
        return ()
    try:
        urls = tuple(str(url) for url in parse_urls(_required_text(metadata, name)))
    except ValueError as error:
        raise StreamRejected(Code.INVALID_ARGUMENT, f"{name}: {ascii(str(error))[:100]}") from None
    if len(urls) > URLS_MAX:
        raise StreamRejected(Code.INVALID_ARGUMENT, f"{name} has more than {URLS_MAX} URLs")
    return urls


def _required_text(metadata: Metadata, name: str) -> str:
    values = metadata.get(name, ())
    if len(values) != 1 or not isinstance(values[0], str):
        raise StreamRejected(Code.INVALID_ARGUMENT, f"a peer stream must have exactly one {name}")
    return values[0]


def _required_id(metadata: Metadata, name: str) -> int:
    text = _required_text(metadata, name)
    if _HEXADECIMAL.fullmatch(text) is None or not int(text, 16):
        raise StreamRejected(Code.INVALID_ARGUMENT, f"{name} must be a hexadecimal ID")
    return int(text, 16)


def _sanitize(text: str) -> str:
    return ascii(text[:40])
