"""Whether members hold the same data: what their hashes at one revision say (behaviour H8 to H13, MA34 to MA36).

A pure core. Who asks the other members is `node/start/initial_check.py` before a member serves, and
`node/front/corruption_checks.py` while it leads; what they answer comes from `node/raft/peers/http_routes.py`.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

import orjson

from kvorum import errors
from kvorum.errors import Status
from kvorum.telemetry.log import Level

PREFIX: Final = "etcdserver: "
"""Of the API's errors; members tell each other what follows."""

FUTURE_REVISION: Final = errors.FUTURE_REV.message.removeprefix(PREFIX)
COMPACTED: Final = errors.COMPACTED.message.removeprefix(PREFIX)


class StoreHash(NamedTuple):
    """HashKV of a store at `revision`, which was compacted to `compact_revision` (-1: never) when it was taken."""

    hash: int
    compact_revision: int
    revision: int


class PeerHash(NamedTuple):
    """Another member's, and the revision that it has reached."""

    found: StoreHash
    current_revision: int


class Finding(StrEnum):
    """What a comparison finds; the values are the reference's lines in the log."""

    SAME = "the hashes are equal"
    DIFFERENT = "found different hash values from remote peer"
    INCOMPARABLE = "found different compact revision values from remote peer"
    PEER_BEHIND = "cannot fetch hash from slow remote peer"
    BEHIND = "cannot fetch hash from remote peer; local member is behind"
    OTHER_CLUSTER = "cluster ID mismatch"
    UNKNOWN = "the peer returned no hash"


def compare(own: StoreHash, told: PeerHash | str) -> Finding:
    """What another member's answer for the revision of `own` means: its hash, or why it gave none.

    Hashes can be compared only where both stores were compacted alike (H10): a compaction takes rows away.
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
    """Both sides of a comparison, for its line in the log."""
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
    """One line for the log."""

    level: Level
    msg: str
    fields: dict[str, Any]


class Verdict(NamedTuple):
    """What a comparison of running members comes to."""

    accused: tuple[int, ...]
    """CORRUPT is raised for each of these members; 0 stands for the whole cluster, when none can be told apart."""
    lines: tuple[LogRecord, ...]
    agreed: bool = False
    """All members were asked, and hold the same."""


Told = Mapping[int, PeerHash | str]
"""What the other members answered, by id."""


def compare_now(leader: int, before: PeerHash, told: Told, after: PeerHash) -> Verdict:
    """A leader's data beside that of the others at one revision (MA35).

    `before` is its own hash, at whose revision the others were asked. `after` is its hash again, taken when its store
    held everything that any of them can have executed by then: so nobody may be ahead of it.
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
    """The hashes that the members took when they were compacted to one revision (MA36).

    What the greater half of all members holds is right, and the others are accused. A member that has no such hash, or
    took it after another compaction, says nothing.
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


# What travels between members: GET /members/hashkv (H13).


def pack_question(revision: int) -> bytes:
    """The body of a request for the hash at a revision."""
    return orjson.dumps({"revision": revision})


def read_question(body: bytes | bytearray) -> int:
    """The revision that is asked for; 0 is the current one. Raises ValueError."""
    fields = orjson.loads(body)
    revision = fields.get("revision", 0) if isinstance(fields, dict) else None
    if not isinstance(revision, int) or isinstance(revision, bool) or not -(1 << 63) <= revision < 1 << 63:
        raise ValueError("invalid hash request")
    return revision


def pack_answer(told: PeerHash) -> bytes:
    """The page's body: numbers that are 0 are left out."""
    found = told.found
    numbers = {"hash": found.hash, "compact_revision": found.compact_revision, "hash_revision": found.revision}
    header = {"revision": told.current_revision} if told.current_revision else {}
    return orjson.dumps({"header": header, **{name: number for name, number in numbers.items() if number}})


def pack_refusal(status: Status) -> str:
    """What the page says of an error of HashKV."""
    return status.message.removeprefix(PREFIX)


def read_answer(status: int, body: bytes) -> PeerHash | str:
    """What a member answered: its hash, or why there is none. Raises ValueError for what is no such answer."""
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
