"""Builds log entry frames as raft sends them to the state machine, and parses the replies."""

from collections.abc import Iterator
from pathlib import Path

from google.protobuf.message import Message

from kvorum.node.apply.machine.keyspace_machine import USER_CHANGES
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.links.frames import ENTRY_HEADER, Kind, Process, pack_frame
from kvorum.node.links.requests import REPLY, Op, pack_batch, pack_record
from kvorum.node.raft.core.change import ChangeType, ConfChange, encode_change
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.internal_pb2 import ClusterVersion, Founding, Login, MemberChange, Publish
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, ReplicateRequest
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    DeleteRangeRequest,
    DowngradeRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    Member,
    PutRequest,
    TxnRequest,
)
from tests.node.apply.mvcc.store import IDENTITY, FailingDatabase

MEMBER = IDENTITY.member_id
INCARNATION = 77
FRONT = Process.FRONT
TERM = 2

OPS: dict[type[Message], Op] = {
    PutRequest: Op.PUT,
    DeleteRangeRequest: Op.DELETE_RANGE,
    TxnRequest: Op.TXN,
    CompactionRequest: Op.COMPACT,
    LeaseGrantRequest: Op.LEASE_GRANT,
    LeaseRevokeRequest: Op.LEASE_REVOKE,
    AlarmRequest: Op.ALARM,
    Publish: Op.PUBLISH,
    ClusterVersion: Op.CLUSTER_VERSION,
    Login: Op.AUTHENTICATE,
    **{request: Op(op) for op, request in USER_CHANGES.items()},
    DowngradeRequest: Op.DOWNGRADE,
    LeaseCheckpointRequest: Op.LEASE_CHECKPOINT,
    ChangeRequest: Op.CATALOG_CHANGE,
    CreateRequest: Op.KEYSPACE_CREATE,
    ReplicateRequest: Op.REPLICATE,
}

BOOTSTRAP_DATA = Founding(
    members=[Member(ID=MEMBER, name="m1", peerURLs=["http://127.0.0.1:2380"])]
).SerializeToString()

Entry = tuple[int, int, bytes]
"""Term, type, data."""


def record(request: Message, user: bytes = b"") -> bytes:
    return pack_record(OPS[type(request)], request.SerializeToString(), user)


def batch(
    *requests: Message,
    origin: int = FRONT,
    member: int = MEMBER,
    incarnation: int = INCARNATION,
    first: int = 1,
    user: bytes = b"",
) -> bytes:
    """A batch of requests, by default of this generation's first front."""
    return pack_batch(origin, member, incarnation, first, [record(request, user) for request in requests])


def normal_entry(*batches: bytes, term: int = TERM) -> Entry:
    return term, EntryType.NORMAL, b"".join(batches)


def conf_change_entry(
    op: Op, change: MemberChange, *, incarnation: int = INCARNATION, sequence: int = 1, term: int = TERM
) -> Entry:
    """A membership change as raft logs it. Only the raft core reads the change type."""
    context = pack_batch(FRONT, MEMBER, incarnation, sequence, [pack_record(op, change.SerializeToString())])
    data = encode_change(ConfChange(((ChangeType.UPDATE, change.ID),), context=context))
    return term, EntryType.CONF_CHANGE, data


def bootstrap_entry() -> Entry:
    return 1, EntryType.BOOTSTRAP, BOOTSTRAP_DATA


def frame(first_index: int, *entries: Entry) -> bytes:
    """A frame of entries, the first with that index."""
    parts = []
    for index, (term, type_, data) in enumerate(entries, first_index):
        parts += [ENTRY_HEADER.pack(index, term, type_, len(data)), data]
    return pack_frame(Process.RAFT, Kind.ENTRIES, 0, b"".join(parts))


def replies(packed: list[bytes]) -> Iterator[tuple[int, int, bytes]]:
    """(sequence, code, body) of each reply."""
    for reply in packed:
        sequence, length, code = REPLY.unpack_from(reply)
        assert len(reply) == REPLY.size + length
        yield sequence, code, reply[REPLY.size :]


class MachineUnderTest:
    """A machine on a store in a directory; `reopen` loses what was not committed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.commits = 0
        self._open()

    def _open(self) -> None:
        self.database = FailingDatabase(str(self.path))
        self.lessor = Lessor()
        self.store = Store(self.database, self.lessor, IDENTITY)
        self.logins: list[tuple[str, bytes]] = []
        self.machine = StateMachine(
            member_id=MEMBER,
            incarnation=INCARNATION,
            store=self.store,
            lessor=self.lessor,
            on_login=lambda token, user, _keyspace: self.logins.append((token, user)),
            fronts=(FRONT, FRONT + 1),
        )
        self.alarms, self.users = self.machine.default.alarms, self.machine.default.users
        self.membership = self.machine.cluster.membership

    def reopen(self) -> None:
        self.close()
        del self.store, self.database, self.machine
        self._open()

    def close(self) -> None:
        self.store.close()

    def execute(self, *entries: Entry) -> list[tuple[int, int, bytes]]:
        """Execute and commit the next entries; the replies to the first front."""
        self.machine.load_frame(frame(self.machine.dispatched_index + 1, *entries))
        while not self.machine.step():
            pass
        self.commit()
        return self.take_replies()

    def commit(self) -> None:
        self.commits += 1
        self.machine.commit()
        self.store.take_events()

    def take_replies(self) -> list[tuple[int, int, bytes]]:
        taken, self.machine.context.replies = self.machine.context.replies, {}
        return list(replies(taken.get(FRONT, [])))

    def request(self, request: Message, user: bytes = b"") -> tuple[int, bytes]:
        """Execute one request in an entry of its own: (code, body or text)."""
        ((_, code, body),) = self.execute(normal_entry(batch(request, user=user)))
        return code, body

    def compaction_waiters(self) -> list[tuple[int, int]]:
        """(origin, sequence) of the replies that wait for a physical compaction to finish."""
        return [(origin, sequence) for _, origin, sequence, reply in self.machine.compaction_replies if reply]

    def rows(self) -> dict[bytes, bytes]:
        """Everything in the database but the cursor."""
        return {row: value for row, value in self.database.scan_committed(b"", b"\xff" * 9) if row != b"mcursor"}


def random_request(rng):
    key, lease = b"%d" % rng.randrange(10), rng.randrange(4)
    write = rpc.PutRequest(key=key, value=rng.randbytes(rng.choice((0, 9, 3000))), lease=lease)
    delete = rpc.DeleteRangeRequest(key=key, range_end=b"9")
    twice = rpc.TxnRequest(success=[rpc.RequestOp(request_put=write), rpc.RequestOp(request_delete_range=delete)])
    leases = [rpc.LeaseGrantRequest(ID=lease + 1, TTL=rng.randrange(5, 99)), rpc.LeaseRevokeRequest(ID=lease)]
    return rng.choices([write, delete, twice, *leases], [12, 1, 1, 3, 1])[0]
