"""Corruption detection: compares the members' HashKV results at one revision (H8 to H13, MA34 to MA36).

This module is pure. Peers are queried by `node/start/initial_check.py` at startup and by
`node/front/corruption_checks.py` on the leader; `node/raft/peers/http_routes.py` serves those queries.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

import orjson

from kvorum import errors
from kvorum.base.telemetry.log import Level
from kvorum.errors import Status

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

    store_hash: StoreHash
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


def compare_hashes(local: StoreHash, response: PeerHash | str) -> Finding:
    """Compares `local` with a peer's hash, or error, for the same revision.

    Hashes are comparable only at equal compacted revisions, because compaction removes rows (H10).
    """
    if isinstance(response, PeerHash):
        if response.store_hash.hash == local.hash:
            return Finding.SAME
        is_comparable = response.store_hash.compact_revision == local.compact_revision
        return Finding.DIFFERENT if is_comparable else Finding.INCOMPARABLE
    for text, finding in (
        (FUTURE_REVISION, Finding.PEER_BEHIND),
        (COMPACTED, Finding.BEHIND),
        (Finding.OTHER_CLUSTER.value, Finding.OTHER_CLUSTER),
    ):
        if text in response:
            return finding
    return Finding.UNKNOWN


def comparison_log_fields(
    local_id: int, local: StoreHash, peer_id: int, urls: Sequence[str], response: PeerHash | str
) -> dict[str, Any]:
    fields = {
        "local_member_id": f"{local_id:x}",
        "local_member_revision": local.revision,
        "local_member_compact_revision": local.compact_revision,
        "local_member_hash": local.hash,
        "remote_peer_id": f"{peer_id:x}",
        "remote_peer_endpoints": list(urls),
    }
    if isinstance(response, str):
        return {**fields, "error": response}
    return {
        **fields,
        "remote_peer_revision": response.current_revision,
        "remote_peer_compact_revision": response.store_hash.compact_revision,
        "remote_peer_hash": response.store_hash.hash,
    }


class LogRecord(NamedTuple):
    level: Level
    msg: str
    fields: dict[str, Any]


class CheckResult(NamedTuple):
    corrupt_members: tuple[int, ...]
    """The members to raise CORRUPT for; 0 means the whole cluster, if the corrupt member cannot be identified."""
    log_records: tuple[LogRecord, ...]
    all_equal: bool = False
    """All members responded with the same hash."""


PeerResponses = Mapping[int, PeerHash | str]
"""Peer responses by member ID."""


def compare_with_majority(
    leader: int, local: StoreHash, responses: PeerResponses, voters: Collection[int]
) -> CheckResult | None:
    """The members, the leader too, that differ from a majority of `voters`; None if there are none or no majority.

    The other comparisons blame whoever differs from the leader, or count learners, so they cannot justify a repair.
    """
    hashes = {member: response.store_hash for member, response in responses.items() if isinstance(response, PeerHash)}
    hashes[leader] = local
    votes = Counter(found for member, found in hashes.items() if member in voters)
    majority = next((found for found, count in votes.items() if 2 * count > len(voters)), None)
    if majority is None:
        return None
    # Hashes are comparable only at the same revision and compacted revision (H10).
    outvoted = sorted(member for member, found in hashes.items() if found != majority and found[1:] == majority[1:])
    if not outvoted:
        return None
    fields = {"member_ids": [f"{member:x}" for member in outvoted], "revision": majority.revision}
    record = LogRecord(Level.ERROR, "found members whose hash differs from that of a majority of the voters", fields)
    return CheckResult(tuple(outvoted), (record,))


def compare_current_hashes(leader: int, before: PeerHash, responses: PeerResponses, after: PeerHash) -> CheckResult:
    """The periodic check: compares the leader's hash with its peers' at one revision (MA35).

    Peers were queried at the revision of the leader's hash `before`. `after` is the leader's hash once it had applied
    everything that a peer could have, so no peer may be ahead of it.
    """
    corrupt_members: list[int] = []
    log_records: list[LogRecord] = []

    def report_mismatch(member: int, msg: str, **fields: Any) -> None:
        corrupt_members.append(member)
        if member != leader:
            fields["follower_peer_id"] = f"{member:x}"
        log_records.append(LogRecord(Level.WARN, msg, fields))

    local, latest = before.store_hash, after.store_hash
    if local.hash != latest.hash and local == latest._replace(hash=local.hash):
        report_mismatch(
            leader,
            "found hash mismatch",
            revision=local.revision,
            compact_revision=local.compact_revision,
            hash_1=local.hash,
            hash_2=latest.hash,
        )
    hashes = {member: response for member, response in responses.items() if isinstance(response, PeerHash)}
    for member, response in hashes.items():
        peer_hash = response.store_hash
        if response.current_revision > after.current_revision:
            report_mismatch(
                member,
                "revision from follower must be less than or equal to leader's",
                leader_revision=after.current_revision,
                follower_revision=response.current_revision,
            )
        if peer_hash.compact_revision > latest.compact_revision:
            report_mismatch(
                member,
                "compact revision from follower must be less than or equal to leader's",
                leader_compact_revision=latest.compact_revision,
                follower_compact_revision=peer_hash.compact_revision,
            )
        if peer_hash.compact_revision == local.compact_revision and peer_hash.hash != local.hash:
            report_mismatch(
                member,
                "same compact revision then hashes must match",
                leader_compact_revision=local.compact_revision,
                leader_hash=local.hash,
                follower_hash=peer_hash.hash,
            )
    log_records.append(
        LogRecord(Level.INFO, "finished peer corruption check", {"number_of_peers_checked": len(hashes)})
    )
    return CheckResult(tuple(corrupt_members[:1]), tuple(log_records))


def compare_compaction(leader: int, local: StoreHash, responses: PeerResponses) -> CheckResult:
    """Compares the hashes that members computed during one compaction (MA36).

    Members that differ from the majority of the cluster are corrupt. A member is skipped if it has no such hash or a
    different previous compaction.
    """
    members_by_hash: dict[int, list[int]] = {local.hash: [leader]}
    log_records: list[LogRecord] = []
    leader_fields = {
        "leader_id": f"{leader:x}",
        "leader_revision": local.revision,
        "leader_compact_revision": local.compact_revision,
    }
    for member, response in responses.items():
        if isinstance(response, PeerHash) and response.store_hash.compact_revision == local.compact_revision:
            members_by_hash.setdefault(response.store_hash.hash, []).append(member)
            continue
        reason = "no response"
        if isinstance(response, PeerHash):
            reason = (
                f"its previous compact revision is {response.store_hash.compact_revision}, not {local.compact_revision}"
            )
        log_records.append(
            LogRecord(Level.WARN, "Skipped peer's hash", {"peer_id": f"{member:x}", "reason": reason, **leader_fields})
        )
    if len(members_by_hash) == 1:
        checked = len(members_by_hash[local.hash]) - 1
        fields = {
            "number_of_peers_checked": checked,
            "number_of_peers": len(responses),
            "revision": local.revision,
            "compact_revision": local.compact_revision,
        }
        if checked == len(responses):
            log_records.append(LogRecord(Level.INFO, "successfully checked hash on whole cluster", fields))
            return CheckResult((), tuple(log_records), all_equal=True)
        msg = "skipped revision in compaction hash check; was not able to check all peers"
        return CheckResult((), (*log_records, LogRecord(Level.WARN, msg, fields)))
    majority = next(
        (hash_ for hash_, members in members_by_hash.items() if 2 * len(members) > len(responses) + 1), None
    )
    if majority is None:
        msg = (
            "Detected compaction hash mismatch but cannot identify the corrupted members, "
            "so intentionally set the memberID as 0"
        )
        log_records.append(LogRecord(Level.ERROR, msg, {**leader_fields, "leader_hash": local.hash}))
    corrupt_members: list[int] = []
    for hash_, members in members_by_hash.items():
        if hash_ != majority:
            corrupt_members += members
            peers = {"peer_hash": hash_, "peer_ids": [f"{member:x}" for member in members]}
            mismatch_fields = {**leader_fields, "leader_hash": local.hash, **peers}
            log_records.append(LogRecord(Level.ERROR, "Detected compaction hash mismatch", mismatch_fields))
    return CheckResult((0,) if majority is None else tuple(corrupt_members), tuple(log_records))


# Wire format of GET /members/hashkv (H13).

KEYSPACE_HASH_PATH: Final = "/members/keyspace-hashkv"
"""The same for the named keyspace `?id=HEX`. An older member rejects this path, whereas it would ignore a parameter."""


def pack_hash_request(revision: int) -> bytes:
    return orjson.dumps({"revision": revision})


def read_hash_request(body: bytes | bytearray) -> int:
    """Decodes the requested revision (0: current). Raises ValueError."""
    fields = orjson.loads(body)
    revision = fields.get("revision", 0) if isinstance(fields, dict) else None
    if not isinstance(revision, int) or isinstance(revision, bool) or not -(1 << 63) <= revision < 1 << 63:
        raise ValueError("invalid hash request")
    return revision


def pack_hash_response(response: PeerHash) -> bytes:
    store_hash = response.store_hash
    numbers = {
        "hash": store_hash.hash,
        "compact_revision": store_hash.compact_revision,
        "hash_revision": store_hash.revision,
    }
    header = {"revision": response.current_revision} if response.current_revision else {}
    return orjson.dumps({"header": header, **{name: number for name, number in numbers.items() if number}})


def pack_hash_error(status: Status) -> str:
    return status.message.removeprefix(PREFIX)


def read_hash_response(status: int, body: bytes) -> PeerHash | str:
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
