"""The encoding of requests and replies between a member's processes and in Raft log entries.

A front collects requests into a *batch*: a header that identifies their origin, then one record per request. Raft logs
batches unchanged, and apply executes the records in order. A request ID is (member, incarnation, sequence). Only the
first sequence is stored, in the header, so IDs cost nothing per request.

A record may start with its user (`pack_user`), because apply checks permissions at execution.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.base.protocol.limits import MAX_NAME_BYTES as MAX_NAME_BYTES
from kvorum.base.protocol.ranges import HEALTH_PROBES
from kvorum.node.links.ops import CALLER, EVERY_QUEUE, QUEUE, WAITS_FOR
from kvorum.node.links.ops import Op as Op


class AuthMethod(IntEnum):
    """How a caller was authenticated, which determines the auth changes that invalidate the credential."""

    LOGIN = 1
    """A simple token: valid until the password changes, the user is deleted or authentication is disabled."""
    CLAIM = 2
    """A JWT: valid for key access until the auth revision changes."""
    CERTIFICATE = 3
    MEMBER = 4
    """The member itself, which has full access (A58)."""
    REJECTED = 5
    """An invalid token. The revision and name fields hold the error code and text."""
    FORWARDED = 6
    """A proxy has verified a certificate with this name. Only in the default keyspace, whose root role it never has."""
    WATCHER = 7
    """The user of a watch that a token has opened: valid until the user is deleted. It is never logged."""


FORMAT_VERSION: Final = 1

BATCH: Final = struct.Struct("<IBBHIQQQ")
"""Length of the whole batch, format version, origin process, an unused field, count, member, incarnation, first
sequence. The unused field must be ignored, because stored entries may have 1 in it."""

RECORD: Final = struct.Struct("<IBBH")
"""Payload length, op, flags, and the length of the packed user that precedes the body."""

READ: Final = struct.Struct("<IBBHQ")
"""As RECORD, with the request's own sequence."""

OP_OFFSET: Final = 4

LINEARIZABLE: Final = 1
"""READ flag: the response must reflect every write acknowledged before the request arrived."""

DEFERRABLE: Final = 2
"""Flag of a READ: apply responds with DEFERRED instead of building a large reply. A RANGE_STREAM with it is
flow-controlled by STREAM_CREDIT."""

STREAM_CREDIT: Final = struct.Struct("<QI")
"""Body of that op: the sequence of a request, and its new credits. With 0 it is cancelled."""

CREDIT_BYTES: Final = 512 << 10
CREDIT_WINDOW: Final = 2
"""A credit allows one message of a RANGE_STREAM, or this many bytes of a reply in pieces. Each starts with two."""

REVISION_EVENTS: Final = struct.Struct("<qBI")
"""Body of that op: the revision, the watch's flags and the length of its key. The key and the range's end follow."""

REPLY: Final = struct.Struct("<QIB")
"""Sequence, length of the body, gRPC code; the code has MORE added when this is not the last reply to the request."""

MORE: Final = 0x80

PIECE: Final = struct.Struct("<QQQ?")
"""Header of each chunk of a large reply: sequence, total size, offset, and whether it is packed `References`."""

NOT_LEADER: Final = 0x7F
"""Internal reply code: only the leader can serve this request."""

DEFERRED: Final = 0x7E
"""Internal reply code: the reply would be large, so the front resends the read when it has capacity. If only other
reads have left no memory for it, the body is its expected size, in decimal."""

SHARED_BODY: Final = MORE | 1
"""Internal reply code: a body that several replies will share, with its ID as the sequence. An empty one deletes it."""

SHARED_REPLY: Final = 0x7D
"""Internal reply code: a SHARED_ID and a header. The response is that header, followed by the shared body."""

BY_REFERENCE: Final = 0x7C
"""Internal reply code: the packed pieces of a whole response, some of which are `References`."""

SHARED_ID: Final = struct.Struct("<Q")

AUTHENTICATED: Final = 1
"""RECORD flag: the record has a user. A release without authentication stops at such a record."""

IN_KEYSPACE: Final = 4
"""Flag of a RECORD or READ for a named keyspace: its user field starts with an ADDRESS."""

HAS_FORWARDED_USER: Final = 16
"""RECORD flag: its user is FORWARDED. An earlier release stops at such a record, instead of granting the root role."""

PROBE: Final = 8
"""Flag of a READ whose data is discarded, such as a health check. It does not wait for parked requests."""

BATCHED: Final = 32
"""Flag of a LEASE_KEEP_ALIVE whose body is a `BatchedRenewals`. It skips the leases that wait for parked requests."""

DESCRIBE_IMMEDIATELY: Final = b"\x20\x01"
"""A serialized `DescribeRequest(immediate=True)`, which does not wait for parked requests either."""

ADDRESS: Final = struct.Struct("<QQ")
"""A keyspace's ID and epoch. With ANY_EPOCH, the operator's requests are served in every state."""

DEFAULT_KEYSPACE_ID: Final = 0
"""It is never valid in an ADDRESS: the default keyspace's records have none."""

USER: Final = struct.Struct("<BQ")
"""A packed user: AuthMethod and auth revision, followed by the name."""

ACCESS_SEQUENCE: Final = 0
"""The sequence of apply's unsolicited partial reply to a front, whose body is an ACCESS. For a named keyspace,
its ADDRESS follows, and then its revoked names, each after a newline."""

V2_EVENTS_SEQUENCE: Final = (1 << 64) - 1
"""The sequence of the unsolicited partial replies that carry v2 events."""

LOST_ROOT_SEQUENCE: Final = (1 << 64) - 2
"""The sequence of an unsolicited partial reply that names a user who has lost the default keyspace's root role."""

ACCESS: Final = struct.Struct("<?B")
"""Whether authentication is enabled, and the state of the catalog entry."""

ACTIVE: Final = 0
DELETED: Final = 255
NEVER_PROPOSED: Final = errors.Status(errors.Code.DEADLINE_EXCEEDED, "context deadline exceeded")
"""Raft's rejection after a request timeout without a leader (P11). The Go client retries even a write on it."""

REJECTIONS: Final = {
    1: errors.IS_REPLICA,
    2: errors.IS_FROZEN,
    3: errors.IS_RETIRED,
    4: errors.IS_IMPORTING,
    DELETED: errors.NO_KEYSPACE,
}
"""The error for clients in each other `CatalogEntry.State`."""

FIRST_CHANGE_SEQUENCE: Final = 1 << 61
FIRST_FORWARD_SEQUENCE: Final = 3 << 60
FIRST_READ_SEQUENCE: Final = 1 << 62
"""Membership changes, forwarded requests and reads have separate sequence ranges, so proposal batches are gapless."""


class Batch(NamedTuple):
    """One batch in a log entry: its origin and the offsets of its records."""

    origin: int
    size: int  # requests
    member: int
    incarnation: int
    first_sequence: int
    records_at: int
    end: int


def pack_batch(origin: int, member: int, incarnation: int, first_sequence: int, records: list[bytes]) -> bytes:
    body = b"".join(records)
    header = BATCH.pack(
        BATCH.size + len(body), FORMAT_VERSION, origin, 0, len(records), member, incarnation, first_sequence
    )
    return header + body


def read_waits_for(op: int, flags: int, body: bytes) -> int:
    """The parts of its keyspace's state that a read depends on (`ops.py`)."""
    if flags & (PROBE | BATCHED) or (body in HEALTH_PROBES and op == Op.RANGE):
        return 0
    return CALLER if body == DESCRIBE_IMMEDIATELY and op == Op.DESCRIBE else WAITS_FOR[op]


def overtakes_queue(op: int, flags: int, body: bytes) -> bool:
    """Whether a request does not depend on keys, so that it need not wait for all parked requests."""
    return not read_waits_for(op, flags, body) & (QUEUE | EVERY_QUEUE)


def pack_user(name: str, revision: int, method: AuthMethod) -> bytes:
    return USER.pack(method, revision) + name.encode()


def pack_rejected_user(code: int, text: str) -> bytes:
    return pack_user(text, code, AuthMethod.REJECTED)


def is_valid_user(data: bytes) -> bool:
    """Validates a packed user from a peer: empty, or the output of `pack_user` or `pack_rejected_user`."""
    if not data:
        return True
    if len(data) < USER.size:
        return False
    method, revision = USER.unpack_from(data)
    try:
        data[USER.size :].decode()
    except UnicodeDecodeError:
        return False
    return bool(method != AuthMethod.REJECTED or revision < NOT_LEADER)


INTERNAL_USER: Final = pack_user("", 0, AuthMethod.MEMBER)

_FORWARDED: Final = int(AuthMethod.FORWARDED)
_pack_record_head: Final = RECORD.pack
_pack_read_head: Final = READ.pack


def pack_record(op: int, body: bytes, user: bytes = b"", address: bytes = b"") -> bytes:
    flags = (AUTHENTICATED | HAS_FORWARDED_USER if user[0] == _FORWARDED else AUTHENTICATED) if user else 0
    if address:
        flags, user = flags | IN_KEYSPACE, address + user
    return _pack_record_head(len(user) + len(body), op, flags, len(user)) + user + body


def pack_read(op: int, sequence: int, body: bytes, flags: int = 0, user: bytes = b"", address: bytes = b"") -> bytes:
    if address:
        flags, user = flags | IN_KEYSPACE, address + user
    return _pack_read_head(len(user) + len(body), op, flags, len(user), sequence) + user + body


def is_valid_replies(data: bytes, offset: int) -> bool:
    while offset + REPLY.size <= len(data):
        offset += REPLY.size + REPLY.unpack_from(data, offset)[1]
    return offset == len(data)


def is_valid_batches(data: bytes) -> bool:
    offset = 0
    end = len(data)
    while offset + BATCH.size <= end:
        length, version = BATCH.unpack_from(data, offset)[:2]
        if version != FORMAT_VERSION or length < BATCH.size:
            return False
        offset += length
    return offset == end > 0


def iter_batches(data: bytes, offset: int = 0, end: int | None = None) -> Iterator[Batch]:
    """The batches of the log entry in `data[offset:end]`, in order.

    An unknown format stops the member, which must not guess at a committed entry.
    """
    if end is None:
        end = len(data)
    while offset < end:
        length, version, origin, _, size, member, incarnation, first = BATCH.unpack_from(data, offset)
        assert version == FORMAT_VERSION, f"a log entry has format {version}; this release reads {FORMAT_VERSION}"
        yield Batch(origin, size, member, incarnation, first, offset + BATCH.size, offset + length)
        offset += length


def iter_records(data: bytes, batch: Batch) -> Iterator[bytes]:
    offset = batch.records_at
    while offset + RECORD.size <= batch.end:
        end = offset + RECORD.size + RECORD.unpack_from(data, offset)[0]
        yield data[offset:end]
        offset = end
