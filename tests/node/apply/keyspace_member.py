"""The apply process of a single member, with requests addressed to its keyspaces."""

import random

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.links.frames import HEADER_BYTES, LEADERSHIP, Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER, MORE, Op, pack_batch, pack_read, pack_record
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ChangeRequest, Changes, CreateRequest, Description, ReplicateRequest
from tests.node.apply.entries import FRONT, INCARNATION, MEMBER, OPS, normal_entry, random_request
from tests.node.apply.harness import ApplyUnderTest

ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0")


class Member:
    """A single-member cluster on a simulated clock. An address selects the keyspace; the default one's is empty."""

    def __init__(self, path):
        self.path, self.time, self.nonce, self.term = path, 100.0, 0, 2
        self.shell = ApplyUnderTest(path, now=lambda: self.time)
        self.shell.become_leader()

    @property
    def machine(self):
        return self.shell.apply._machine

    def restart(self):
        sent = self.shell.sent_entries
        self.shell.close()
        self.shell = ApplyUnderTest(self.path, now=lambda: self.time)
        self.shell.sent_entries = sent
        self.elect()

    def elect(self, leader=MEMBER):
        self.term += 1
        entry = self.shell.entries(normal_entry(term=self.term))
        self.shell.send_control(Kind.LEADERSHIP, LEADERSHIP.pack(self.term, leader, 0, leader == MEMBER), entry)

    def advance(self, seconds):
        """Commits apply's own proposals."""
        for _ in range(round(seconds / 0.05)):
            self.time += 0.05
            proposed = self.shell.links.take(Process.RAFT, Kind.PROPOSALS)
            self.shell.run_once(
                *(self.shell.entries(normal_entry(data[HEADER_BYTES:], term=self.term)) for data in proposed)
            )

    def _response(self, frame):
        self.shell.run_once(frame)
        for _ in range(1000):
            for _, code, body in self.shell.take_replies():
                if not code:
                    return body
                if not code & MORE:
                    return errors.Status(code, body.decode())
            self.advance(0.05)
        raise AssertionError("no response")

    def outcome(self, address, request, user=INTERNAL_USER):
        record = pack_record(OPS[type(request)], request.SerializeToString(), user, address)
        return self._response(
            self.shell.entries(normal_entry(pack_batch(FRONT, MEMBER, INCARNATION, 1, [record]), term=self.term))
        )

    def write(self, address, request):
        if isinstance(outcome := self.outcome(address, request), errors.Status):
            raise ApiError(outcome)
        return outcome

    def read(self, address, op, request=b"", user=INTERNAL_USER):
        body = request if isinstance(request, bytes) else request.SerializeToString()
        return self._response(unpack_frame(pack_frame(FRONT, Kind.READS, 0, pack_read(op, 1, body, 0, user, address))))

    def create(self, name, **fields):
        self.nonce += 1
        entry = Description.FromString(
            self.write(b"", CreateRequest(name=name, nonce=self.nonce, lineage=1, **fields))
        ).entry
        return ADDRESS.pack(entry.id, 1)

    def describe(self, address):
        return Description.FromString(self.read(address[:8] + bytes(8), Op.DESCRIBE))

    def operate(self, address, message_type, **fields):
        entry = self.describe(address).entry
        self.write(address[:8] + bytes(8), message_type(id=entry.id, version=entry.version, **fields))

    def change(self, address, action, **fields):
        self.operate(address, ChangeRequest, action=action, **fields)

    def send(self, address, **changes):
        self.operate(address, ReplicateRequest, data=Changes(**changes).SerializeToString())

    def contents(self, address):
        return [self.read(address, Op.RANGE, ALL), self.read(address, Op.HASH_KV)]

    def fill(self, *addresses, seed=1):
        rng = random.Random(seed)
        for number in range(150):
            request = rpc.CompactionRequest(revision=20, physical=True) if number == 100 else random_request(rng)
            assert len({self.outcome(address, request) for address in addresses}) == 1
