"""The apply process of a member whose requests take many steps, so that it parks them."""

import pytest

from kvorum import API_VERSION, errors
from kvorum.node.apply.mvcc.rows import CURSOR
from kvorum.node.apply.writes import pipeline
from kvorum.node.capabilities import PARKING, THIS_RELEASE, published_version
from kvorum.node.links.frames import Kind, pack_frame, unpack_frame
from kvorum.node.links.requests import (
    FIRST_READ_SEQUENCE,
    INTERNAL_USER,
    MORE,
    pack_batch,
    pack_read,
    pack_record,
)
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.internal_pb2 import Publish
from tests.node.apply.entries import FRONT, INCARNATION, MEMBER, OPS, normal_entry
from tests.node.apply.keyspace_member import Member

KEYS = 60
DELETE_ALL = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0", prev_kv=True)
PUT = rpc.PutRequest(key=b"later", value=b"v")


class ParkingMember(Member):
    """Each reading of its clock takes 0.2 ms, so a turn has a few steps. Requests do not wait for responses."""

    def __init__(self, path, *, parks=True):
        self.tick_s, self._time, self.sequence, self.responses = 0.0002, 0.0, 1000, {}
        super().__init__(path)
        self.publish(parks=parks)

    @property
    def time(self):
        self._time += self.tick_s
        return self._time

    @time.setter
    def time(self, value):
        self._time = value

    def publish(self, *, parks):
        names = THIS_RELEASE.capabilities - (set() if parks else {PARKING.name})
        version = published_version(API_VERSION, THIS_RELEASE._replace(capabilities=names))
        return self.submit(b"", Publish(member_id=MEMBER, name="m1", version=version))

    def submit(self, address, *requests, user=INTERNAL_USER):
        """Logs the requests in one entry, and runs one iteration. Returns the first one's sequence."""
        first, self.sequence = self.sequence, self.sequence + len(requests)
        records = [pack_record(OPS[type(request)], request.SerializeToString(), user, address) for request in requests]
        entry = normal_entry(pack_batch(FRONT, MEMBER, INCARNATION, first, records), term=self.term)
        self.run_once(self.shell.entries(entry))
        return first

    def query(self, address, op, request=b"", flags=0, user=INTERNAL_USER):
        self.sequence += 1
        body = request if isinstance(request, bytes) else request.SerializeToString()
        record = pack_read(op, FIRST_READ_SEQUENCE + self.sequence - 1, body, flags, user, address)
        self.run_once(unpack_frame(pack_frame(FRONT, Kind.READS, 0, record)))
        return self.sequence - 1

    def run_once(self, *frames):
        self.shell.run_once(*frames)
        for sequence, code, body in self.shell.take_replies():
            if not code & MORE:
                self.responses[sequence] = errors.Status(code, body.decode()) if code else body

    def settle(self):
        for _ in range(10_000):
            self.run_once()
            if not (self.machine.parking.queues or self.shell.apply._backlog.reads or self.machine.has_frame):
                return
        raise AssertionError("the backlog does not shrink")

    def call(self, address, *requests):
        first = self.submit(address, *requests)
        self.settle()
        return [self.responses[sequence] for sequence in range(first, first + len(requests))]

    def load(self, address, lease=0, value=b"v"):
        self.call(address, *(rpc.PutRequest(key=b"%03d" % n, value=value, lease=lease) for n in range(KEYS)))

    def crash(self):
        """Restarts with the store as it is now."""
        self.machine.commit()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pipeline, "FINISH_PARKED_S", 0.0)
            self.restart()

    def close(self):
        self.shell.close()

    def rows(self):
        """Without the rows that hold the cursor."""
        self.machine.commit()
        return {
            row: value
            for row, value in self.machine.default.store.database.scan(b"", b"\xff")
            if not row.endswith(CURSOR)
        }


def operator(address):
    return address[:8] + bytes(8)


def keyspace_at(member, address):
    return member.machine.keyspaces.with_id_of(address) if address else member.machine.default


def long_txn(compares):
    """It takes one step for each compare and key."""
    compare = rpc.Compare(key=b"\0", range_end=b"\0", target="VERSION", result="GREATER")
    return rpc.TxnRequest(compare=[compare] * compares)
