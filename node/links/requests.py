"""Requests and replies as they travel inside a member, and as they lie in the log.

A front gathers the requests of one turn of its loop into a *batch*: a header that says whose requests these are, then
one record per request. Raft logs batches as they are and never looks inside; apply executes the records in order. A
request's id is (member, incarnation, sequence): the sequence of the first record stands in the batch's header, the
others follow on, so the id costs nothing per request.

A record may begin with who asks (`pack_user`): rights are checked where the request is executed, at apply.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple


class Op(IntEnum):
    """What a record asks for. Numbers below 64 lie in logs and must never change their meaning."""

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    LEASE_GRANT = 5
    LEASE_REVOKE = 6
    ALARM = 7
    PUBLISH = 8  # a member's name and client URLs
    CLUSTER_VERSION = 9
    MEMBER_ADD = 10  # these four: in the context of a membership change, body: a MemberChange
    MEMBER_REMOVE = 11
    MEMBER_UPDATE = 12
    MEMBER_PROMOTE = 13
    AUTH_ENABLE = 14
    AUTH_DISABLE = 15
    USER_ADD = 16
    USER_DELETE = 17
    USER_CHANGE_PASSWORD = 18
    USER_GRANT_ROLE = 19
    USER_REVOKE_ROLE = 20
    ROLE_ADD = 21
    ROLE_DELETE = 22
    ROLE_GRANT_PERMISSION = 23
    ROLE_REVOKE_PERMISSION = 24
    AUTHENTICATE = 25  # body: a Login
    DOWNGRADE = 40  # body: a DowngradeRequest to enable or cancel, its version as MAJOR.MINOR.0
    LEASE_CHECKPOINT = 41
    # answered by apply, never logged
    RANGE = 64
    RANGE_STREAM = 65
    TXN_READ = 66
    LEASE_KEEP_ALIVE = 67
    LEASE_TIME_TO_LIVE = 68
    LEASE_LEASES = 69
    MEMBER_LIST = 70
    HASH = 72
    HASH_KV = 73
    DEFRAGMENT = 74
    AUTH_STATUS = 75
    MOVE_LEADER = 76  # executed by raft, body: a MoveLeaderRequest
    USER_GET = 77
    USER_LIST = 78
    ROLE_GET = 79
    PASSWORD = 80  # body: a user's name; answer: revision of the users (8 bytes), then the hash, empty for no user
    TOKEN = 81  # body: a token; answer: whose it is, as `pack_user` has it
    ROLE_LIST = 82
    MAY_READ = 83  # these three: whether whoever asks may go on; the first has a RangeRequest, the others no body
    IS_ROOT = 84
    IS_USER = 85
    STREAM_CREDIT = 89
    DOWNGRADE_VALIDATE = 90


class AuthMethod(IntEnum):
    """By what it is known who asks. That decides which changes of the users since then count."""

    LOGIN = 1
    """A token kept by the members: good until the user's password changes, he goes, or users are turned off."""
    CLAIM = 2
    """A signed token: good for keys until anything about users changes."""
    CERTIFICATE = 3
    MEMBER = 4
    """The member itself, which may do everything (A58)."""
    REFUSED = 5
    """Nobody: the token was no good. In place of revision and name stand the code and text of the error."""


FORMAT_VERSION: Final = 1

BATCH: Final = struct.Struct("<IBBHIQQQ")
"""Length of the whole batch, format version, origin process, flags, count, member, incarnation, first sequence."""

URGENT: Final = 1
"""Flag of a batch: raft takes it when it refuses others for the backlog of apply (P5, `PriorityRequest`)."""

RECORD: Final = struct.Struct("<IBBH")
"""Length of what follows, op, flags, and how much of what follows says who asks; the rest is the body."""

READ: Final = struct.Struct("<IBBHQ")
"""As RECORD, with the request's own sequence."""

OP_AT: Final = 4
"""Where the op stands in both."""

LINEARIZABLE: Final = 1
"""Flag of a READ: the answer must hold everything that was acknowledged anywhere before the request came."""

DEFERRABLE: Final = 2
"""Flag of a READ: apply answers DEFERRED instead of building a large reply. A RANGE_STREAM with it is flow-controlled
by STREAM_CREDIT."""

STREAM_CREDIT: Final = struct.Struct("<Q?")
"""Body of that op: the sequence of a RANGE_STREAM, and whether it may send one more message or is cancelled."""

REPLY: Final = struct.Struct("<QIB")
"""Sequence, length of the body, gRPC code; the code has MORE added when this is not the last reply to the request."""

MORE: Final = 0x80

PIECE: Final = struct.Struct("<QQQ")
"""Before each piece of a large reply: sequence, size of the whole, and where in it the piece lies."""

ELSEWHERE: Final = 0x7F
"""Code of a reply that no client sees: the leader's apply alone can answer this, and here it is not."""

DEFERRED: Final = 0x7E
"""Code of a reply that no client sees: the reply would be large, so the front sends the read again when it has the
capacity."""

AUTHENTICATED: Final = 1
"""Flag of a RECORD that says who asks. A release that knows no users stops at it."""

USER: Final = struct.Struct("<BQ")
"""Who asks: how that is known, and at which revision of the users; the name follows."""

MAX_NAME_BYTES: Final = 4096
"""Longer names of users are not taken: each request of the user carries it."""

USERS_SEQUENCE: Final = 0
"""What apply tells a front of its own accord, as a reply that others follow: a byte, 1 while users are on."""

FIRST_CHANGE_SEQUENCE: Final = 1 << 61
FIRST_FORWARD_SEQUENCE: Final = 3 << 60
FIRST_READ_SEQUENCE: Final = 1 << 62
"""Changes of members, forwarded questions and reads are numbered apart from proposals, so that a batch of proposals is
always gapless."""


class Batch(NamedTuple):
    """One batch of a log entry: whose requests these are, and where its records lie in the entry's data."""

    origin: int
    size: int  # requests
    member: int
    incarnation: int
    first_sequence: int
    records_at: int
    end: int


def pack_batch(
    origin: int, member: int, incarnation: int, first_sequence: int, records: list[bytes], flags: int = 0
) -> bytes:
    """A batch of packed records (`pack_record`), ready to be logged."""
    body = b"".join(records)
    header = BATCH.pack(
        BATCH.size + len(body), FORMAT_VERSION, origin, flags, len(records), member, incarnation, first_sequence
    )
    return header + body


def is_urgent(batch: bytes) -> bool:
    """Whether a packed batch has that flag."""
    return bool(BATCH.unpack_from(batch)[3] & URGENT)


def pack_user(name: str, revision: int, known: AuthMethod) -> bytes:
    """Who asks, as it stands before a request's body."""
    return USER.pack(known, revision) + name.encode()


def pack_refused(code: int, text: str) -> bytes:
    """The same of somebody whose token was no good."""
    return pack_user(text, code, AuthMethod.REFUSED)


def is_user(data: bytes) -> bool:
    """Whether that is what `pack_user` or `pack_refused` gives, or nobody. For what another member has sent."""
    if not data:
        return True
    if len(data) < USER.size:
        return False
    known, revision = USER.unpack_from(data)
    try:
        data[USER.size :].decode()
    except UnicodeDecodeError:
        return False
    return bool(known != AuthMethod.REFUSED or revision < ELSEWHERE)


OWN: Final = pack_user("", 0, AuthMethod.MEMBER)
"""Who asks when the member does."""


def pack_record(op: int, body: bytes, user: bytes = b"") -> bytes:
    """One request of a batch; the body is the API's request message as it came."""
    return RECORD.pack(len(user) + len(body), op, AUTHENTICATED if user else 0, len(user)) + user + body


def pack_read(op: int, sequence: int, body: bytes, flags: int = 0, user: bytes = b"") -> bytes:
    """One request that is answered without the log."""
    return READ.pack(len(user) + len(body), op, flags, len(user), sequence) + user + body


def are_replies(data: bytes, at: int) -> bool:
    """Whether `data[at:]` is one packed reply after the other, as far as that shows."""
    while at + REPLY.size <= len(data):
        at += REPLY.size + REPLY.unpack_from(data, at)[1]
    return at == len(data)


def are_batches(data: bytes) -> bool:
    """Whether `data` is one batch after the other, as far as their headers show."""
    at = 0
    end = len(data)
    while at + BATCH.size <= end:
        length, version = BATCH.unpack_from(data, at)[:2]
        if version != FORMAT_VERSION or length < BATCH.size:
            return False
        at += length
    return at == end > 0


def batches(data: bytes, at: int = 0, end: int | None = None) -> Iterator[Batch]:
    """The batches of one log entry, in order: `data[at:end]`.

    An unknown format stops the member: it must not guess what was agreed.
    """
    if end is None:
        end = len(data)
    while at < end:
        length, version, origin, _, size, member, incarnation, first = BATCH.unpack_from(data, at)
        assert version == FORMAT_VERSION, f"a log entry has format {version}; this release reads {FORMAT_VERSION}"
        yield Batch(origin, size, member, incarnation, first, at + BATCH.size, at + length)
        at += length
