"""Corruption detection: compares the members' HashKV results at one revision (H8 to H13, MA34 to MA36).

This module is pure. Peers are queried by `node/start/initial_check.py` at startup and by
`node/front/corruption_checks.py` on the leader; `node/raft/peers/http_routes.py` serves those queries.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

import orjson

from kvorum import errors
from kvorum.errors import Status
from kvorum.telemetry.log import Level

PREFIX: Final = "etcdserver: "
"""The prefix of API errors, omitted between peers."""

FUTURE_REVISION: Final = errors.FUTURE_REV.message.removeprefix(PREFIX)
COMPACTED: Final = errors.COMPACTED.message.removeprefix(PREFIX)


class StoreHash(NamedTuple):
    """HashKV of a store at `revision`, which was compacted to `compact_revision` (-1: never) when it was taken."""

    hash: int
    compact_revision: int
    revision: int


class PeerHash(NamedTuple):
    """A peer's hash and current revision."""

    found: StoreHash
    current_revision: int


class Finding(StrEnum):
    """The outcome of one comparison. The values are log messages that follow etcd's."""

    SAME = "the hashes are equal"
    DIFFERENT = "found different hash values from remote peer"
    INCOMPARABLE = "found different compact revision values from remote peer"
    PEER_BEHIND = "cannot fetch hash from slow remote peer"
    BEHIND = "cannot fetch hash from remote peer; local member is behind"
    OTHER_CLUSTER = "cluster ID mismatch"
    UNKNOWN = "the peer returned no hash"


def compare(own: StoreHash, told: PeerHash | str) -> Finding:
    """Compares `own` with a peer's hash, or error, for the same revision.

    Hashes are comparable only at equal compacted revisions, because compaction removes rows (H10).
    """
    if isinstance(told, PeerHash):
        if told.found.hash == own.hash:
            return Finding.SAME
        alike = told.found.compact_revision == own.compact_revision
        return Finding.DIFFERENT if alike else Finding.INCOMPARABLE
    for text, finding in (
        (FUTURE_REVISION, Finding.PEER_BEHIND),
        (COMPACTED, Finding.BEHIND),
        (Finding.OTHER_CLUSTER.value, Finding.OTHER_CLUSTER),
    ):
        if text in told:
            return finding
    return Finding.UNKNOWN


def as_fields(own_id: int, own: StoreHash, peer_id: int, urls: Sequence[str], told: PeerHash | str) -> dict[str, Any]:
    """Both sides of a comparison, as log fields."""
    fields = {
        "local_member_id": f"{own_id:x}",
        "local_member_revision": own.revision,
        "local_member_compact_revision": own.compact_revision,
        "local_member_hash": own.hash,
        "remote_peer_id": f"{peer_id:x}",
        "remote_peer_endpoints": list(urls),
    }
    if isinstance(told, str):
        return {**fields, "error": told}
    return {
        **fields,
        "remote_peer_revision": told.current_revision,
        "remote_peer_compact_revision": told.found.compact_revision,
        "remote_peer_hash": told.found.hash,
    }


class LogRecord(NamedTuple):
    """A message to log."""

    level: Level
    msg: str
    fields: dict[str, Any]


class Verdict(NamedTuple):
    """The result of a corruption check across running members."""

    accused: tuple[int, ...]
    """The members to raise CORRUPT for; 0 means the whole cluster, if the corrupt member cannot be identified."""
    lines: tuple[LogRecord, ...]
    agreed: bool = False
    """All members responded with the same hash."""


Told = Mapping[int, PeerHash | str]
"""Peer responses by member ID."""


def compare_now(leader: int, before: PeerHash, told: Told, after: PeerHash) -> Verdict:
    """The periodic check: compares the leader's hash with its peers' at one revision (MA35).

    Peers were queried at the revision of the leader's hash `before`. `after` is the leader's hash once it had applied
    everything that a peer could have, so no peer may be ahead of it.
    """
    accused: list[int] = []
    lines: list[LogRecord] = []

    def found(member: int, msg: str, **fields: Any) -> None:
        accused.append(member)
        if member != leader:
            fields["follower_peer_id"] = f"{member:x}"
        lines.append(LogRecord(Level.WARN, msg, fields))

    own, now = before.found, after.found
    if own.hash != now.hash and own == now._replace(hash=own.hash):
        found(
            leader,
            "found hash mismatch",
            revision=own.revision,
            compact_revision=own.compact_revision,
            hash_1=own.hash,
            hash_2=now.hash,
        )
    answers = {member: answer for member, answer in told.items() if isinstance(answer, PeerHash)}
    for member, answer in answers.items():
        theirs = answer.found
        if answer.current_revision > after.current_revision:
            found(
                member,
                "revision from follower must be less than or equal to leader's",
                leader_revision=after.current_revision,
                follower_revision=answer.current_revision,
            )
        if theirs.compact_revision > now.compact_revision:
            found(
                member,
                "compact revision from follower must be less than or equal to leader's",
                leader_compact_revision=now.compact_revision,
                follower_compact_revision=theirs.compact_revision,
            )
        if theirs.compact_revision == own.compact_revision and theirs.hash != own.hash:
            found(
                member,
                "same compact revision then hashes must match",
                leader_compact_revision=own.compact_revision,
                leader_hash=own.hash,
                follower_hash=theirs.hash,
            )
    lines.append(LogRecord(Level.INFO, "finished peer corruption check", {"number_of_peers_checked": len(answers)}))
    return Verdict(tuple(accused[:1]), tuple(lines))


def compare_compaction(leader: int, own: StoreHash, told: Told) -> Verdict:
    """Compares the hashes that members computed during one compaction (MA36).

    Members that differ from the majority of the cluster are corrupt. A member is skipped if it has no such hash or a
    different previous compaction.
    """
    holders: dict[int, list[int]] = {own.hash: [leader]}
    lines: list[LogRecord] = []
    place = {
        "leader_id": f"{leader:x}",
        "leader_revision": own.revision,
        "leader_compact_revision": own.compact_revision,
    }
    for member, answer in told.items():
        if isinstance(answer, PeerHash) and answer.found.compact_revision == own.compact_revision:
            holders.setdefault(answer.found.hash, []).append(member)
            continue
        reason = "no response"
        if isinstance(answer, PeerHash):
            reason = f"its previous compact revision is {answer.found.compact_revision}, not {own.compact_revision}"
        lines.append(
            LogRecord(Level.WARN, "Skipped peer's hash", {"peer_id": f"{member:x}", "reason": reason, **place})
        )
    if len(holders) == 1:
        checked = len(holders[own.hash]) - 1
        fields = {
            "number_of_peers_checked": checked,
            "number_of_peers": len(told),
            "revision": own.revision,
            "compact_revision": own.compact_revision,
        }
        if checked == len(told):
            lines.append(LogRecord(Level.INFO, "successfully checked hash on whole cluster", fields))
            return Verdict((), tuple(lines), agreed=True)
        msg = "skipped revision in compaction hash check; was not able to check all peers"
        return Verdict((), (*lines, LogRecord(Level.WARN, msg, fields)))
    majority = next((hash_ for hash_, members in holders.items() if 2 * len(members) > len(told) + 1), None)
    if majority is None:
        msg = (
            "Detected compaction hash mismatch but cannot identify the corrupted members, "
            "so intentionally set the memberID as 0"
        )
        lines.append(LogRecord(Level.ERROR, msg, {**place, "leader_hash": own.hash}))
    accused: list[int] = []
    for hash_, members in holders.items():
        if hash_ != majority:
            accused += members
            peers = {"peer_hash": hash_, "peer_ids": [f"{member:x}" for member in members]}
            both = {**place, "leader_hash": own.hash, **peers}
            lines.append(LogRecord(Level.ERROR, "Detected compaction hash mismatch", both))
    return Verdict((0,) if majority is None else tuple(accused), tuple(lines))


# Wire format of GET /members/hashkv (H13).

KEYSPACE_HASH_PATH: Final = "/members/keyspace-hashkv"
"""The same for the named keyspace `?id=HEX`. An older member rejects this path, whereas it would ignore a parameter."""


def pack_hash_request(revision: int) -> bytes:
    """The body of a request for the hash at a revision."""
    return orjson.dumps({"revision": revision})


def read_hash_request(body: bytes | bytearray) -> int:
    """Decodes the requested revision (0: current). Raises ValueError."""
    fields = orjson.loads(body)
    revision = fields.get("revision", 0) if isinstance(fields, dict) else None
    if not isinstance(revision, int) or isinstance(revision, bool) or not -(1 << 63) <= revision < 1 << 63:
        raise ValueError("invalid hash request")
    return revision


def pack_answer(told: PeerHash) -> bytes:
    """Encodes the response body, omitting zero fields."""
    found = told.found
    numbers = {"hash": found.hash, "compact_revision": found.compact_revision, "hash_revision": found.revision}
    header = {"revision": told.current_revision} if told.current_revision else {}
    return orjson.dumps({"header": header, **{name: number for name, number in numbers.items() if number}})


def pack_refusal(status: Status) -> str:
    """The response body for a HashKV error."""
    return status.message.removeprefix(PREFIX)


def read_answer(status: int, body: bytes) -> PeerHash | str:
    """Decodes a peer's hash or error. Raises ValueError for a malformed response."""
    if status != 200:
        return body[:1000].decode("utf-8", "replace").strip() or f"status {status}"
    fields = orjson.loads(body)
    try:
        numbers = [fields.get(name, 0) for name in ("hash", "compact_revision", "hash_revision")]
        numbers.append(fields["header"].get("revision", 0))
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"invalid hash response: {error!r}") from None
    if not all(type(number) is int for number in numbers):
        raise ValueError("invalid hash response: expected an integer")
    return PeerHash(StoreHash(*numbers[:3]), numbers[3])
