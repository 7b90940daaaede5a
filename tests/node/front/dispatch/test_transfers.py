"""Responses by reference in the front: their pace, their order, and each way in which one can end."""

import pytest

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.reply_budget import SLOTS
from kvorum.errors import Code
from kvorum.node.front.blob_files import Piece
from kvorum.node.front.dispatch import transfers
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.node.links.references import LOCATION, ROW_BYTES, References, pack_pieces
from kvorum.node.links.requests import ADDRESS, BY_REFERENCE, DEFERRABLE, PIECE, READ, REPLY, STREAM_CREDIT, Op
from tests.fakes import Clock, pool_on
from tests.node.front.calls import make_calls

SIZE = 256 << 10
REFERENCES = References(SIZE, b"db", bytes(4), LOCATION.pack(7, 0, SIZE, 0, 0), b"r" * ROW_BYTES)


class Files:
    """Every value is zeros. Unless `is_cached`, reads wait in `jobs`."""

    def __init__(self):
        self.is_cached, self.jobs, self.retained = True, [], set()
        self.has_begun = True

    def open(self, _directory, _files):
        pass

    def read_cached(self, references):
        return bytearray(len(references)) if self.is_cached else None

    def read(self, _references, done):
        self.jobs.append(done)

    def cancel(self, references):
        assert isinstance(references, References)
        if not self.has_begun:
            self.jobs.pop()
        return not self.has_begun

    def tick(self, retained, _timeout_s):
        self.retained = retained


class Client(ServerCall):
    def __init__(self, front, *, takes_pieces=True, is_reading=True, address=b""):
        self.front, self.takes_pieces, self.is_reading = front, takes_pieces, is_reading
        self.account_ = front.pool.ledger.new_account()
        self.received, self.outcomes, self.on_writable, self.on_cancel = 0, [], None, None
        self.sequence = front.calls.reads.next_sequence
        front.calls.reads.read(self, Op.RANGE, b"range", DEFERRABLE, b"", address)

    account = property(lambda self: self.account_)

    def begin_reply(self, _size_bytes):
        return self.takes_pieces

    def reply_piece(self, piece, is_last):
        self.received += len(piece)
        if is_last:
            self.reply(b"")

    def reply(self, message):
        self.received += len(message)
        self.outcomes.append(Code.OK)
        self.front.completed.append(self)

    def fail(self, code, text):
        self.outcomes.append((code, text))

    def when_writable(self, callback):
        if self.is_reading:
            callback()
        else:
            self.on_writable = callback

    def on_abandon(self, on_cancel):
        self.on_cancel = on_cancel


class Front:
    def __init__(self):
        self.clock, self.files, self.sent, self.completed = Clock(), Files(), [], []
        self.pool = pool_on(self.clock)
        self.calls = make_calls(
            send=lambda _process, _kind, payload: self.sent.append(payload),
            call_soon=lambda callback: self.clock.call_later(0, callback),
            call_later=self.clock.call_later,
            now=self.clock.time,
            output=self.pool.output,
            blob_files=self.files,
        )

    def respond(self, sequence, body, code=0):
        self.calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, REPLY.pack(sequence, len(body), code) + body))

    def list(self, pieces, **options):
        client = Client(self, **options)
        self.respond(client.sequence, pack_pieces([b"head", *[REFERENCES] * pieces, b"tail"]), BY_REFERENCE)
        return client

    def requests(self, op):
        """The sequence and body of each request with this operation since the last call."""
        self.clock.advance(0.01)
        data, self.sent, found = b"".join(self.sent), [], []
        while data:
            length, sent_op, _, user_bytes, sequence = READ.unpack_from(data)
            if sent_op == op:
                found.append((sequence, data[READ.size + user_bytes : READ.size + length]))
            data = data[READ.size + length :]
        return found

    def assert_idle(self):
        self.clock.advance(1)
        self.calls.tick()
        assert not self.calls._budget._building
        assert not (self.calls._transfers.by_sequence or self.files.retained or self.pool.ledger.used_bytes)


@pytest.fixture
def front():
    return Front()


def test_stalled_client_has_nothing_read_for_it_and_retains_its_files_only_for_a_while(front):
    stalled, other = front.list(8, is_reading=False), front.list(8)
    front.clock.advance(1)
    front.calls.tick()
    assert (stalled.received, other.outcomes, front.files.retained) == (4, [Code.OK], {7})
    front.clock.advance(transfers.RETAIN_FILES_S)
    front.calls.tick()
    assert not front.files.retained
    stalled.is_reading = True
    stalled.on_writable()
    front.assert_idle()
    assert (stalled.received, stalled.outcomes) == (8 * SIZE + 8, [Code.OK])


def test_lists_complete_in_order_and_a_huge_one_lets_the_others_pass(front):
    huge, *pages = front.list(400), *[front.list(10) for _ in range(5)]
    front.assert_idle()
    assert front.completed == [*pages, huge]


@pytest.mark.slow
def test_short_list_and_other_keyspace_do_not_wait_for_long_lists(front):
    for _ in range(40):
        front.list(40)
    short, tenant = front.list(2), front.list(40, address=ADDRESS.pack(1, 1))
    front.assert_idle()
    assert front.completed[:2] == [short, tenant] and len(front.completed) == 42


def test_only_as_many_responses_are_joined_at_once_as_there_are_slots(front):
    front.files.is_cached = False
    clients = [front.list(3, takes_pieces=False) for _ in range(20)]
    while len(front.completed) < len(clients):
        front.clock.advance(0.01)
        assert 0 < len(front.files.jobs) <= SLOTS or len(front.completed) == len(clients)
        jobs, front.files.jobs = front.files.jobs, []
        for done in jobs:
            done(Piece(bytearray(SIZE), []))
    front.assert_idle()


def test_call_that_takes_no_pieces_gets_the_whole_response(front):
    client = front.list(5, takes_pieces=False)
    front.assert_idle()
    assert (client.received, client.outcomes) == (5 * SIZE + 8, [Code.OK])


@pytest.mark.parametrize("takes_pieces", [True, False])
@pytest.mark.parametrize("state", ["client", "turn", "disk", "apply"])
@pytest.mark.parametrize("end", ["cancelled", "stopped"])
def test_transfer_that_ends_while_it_waits_fails_once_and_holds_nothing(front, end, state, takes_pieces):
    front.files.is_cached = state == "turn"
    client = front.list(3, takes_pieces=takes_pieces, is_reading=state != "client")
    if state != "turn":
        front.clock.advance(0.01)
    if state == "apply":
        front.files.jobs.pop()(Piece(bytearray(SIZE), [0]))
    requests = front.requests(Op.VALUES) if state == "apply" else []
    front.files.is_cached = False
    client.on_cancel() if end == "cancelled" else front.calls.fail_all()
    front.clock.advance(0.01)
    for done in front.files.jobs:
        done(Piece(bytearray(SIZE), []))
    for sequence, _ in requests:
        front.respond(sequence, bytes(SIZE))
    front.assert_idle()
    assert [code for code, _ in client.outcomes] == [Code.CANCELLED if end == "cancelled" else errors.STOPPED.code]


@pytest.mark.parametrize("error", [None, errors.VALUE_COMPACTED])
def test_value_that_the_front_cannot_read_is_requested_from_apply(front, error):
    front.files.is_cached = False
    client = front.list(1)
    front.clock.advance(0.01)
    front.files.jobs.pop()(Piece(bytearray(SIZE), [0]))
    ((sequence, body),) = front.requests(Op.VALUES)
    assert body == REFERENCES.rows
    front.respond(sequence, *((error.message.encode(), error.code) if error else (bytes(SIZE),)))
    front.assert_idle()
    assert (client.outcomes, client.received) == (([error], 4) if error else ([Code.OK], SIZE + 8))


@pytest.mark.parametrize("source", ["disk", "apply"])
def test_pieces_that_wait_for_a_slow_read_fit_in_the_pool_and_all_lists_complete(monkeypatch, source):
    monkeypatch.setattr(shares, "clients", 32 * SIZE)
    front = Front()
    front.files.is_cached = False
    clients = [front.list(1) for _ in range(48)]
    for _ in range(2):
        front.clock.advance(2)
        jobs, front.files.jobs = front.files.jobs, []
        assert 16 <= len(jobs) <= 32
        for done in jobs:
            done(Piece(bytearray(SIZE), [0] if source == "apply" else []))
        if source == "apply":
            requests = front.requests(Op.VALUES)
            front.clock.advance(2)
            assert not front.files.jobs
            for sequence, _ in requests:
                front.respond(sequence, bytes(SIZE))
    front.assert_idle()
    assert all(client.outcomes == [Code.OK] for client in clients)


def test_piece_is_charged_during_a_slow_read_and_until_the_next_sweep(front):
    front.files.is_cached = False
    client = front.list(1)
    front.clock.advance(2)
    assert front.pool.usage()["responses"] == SIZE
    front.files.jobs.pop()(Piece(bytearray(SIZE), []))
    assert (client.outcomes, front.pool.usage()["responses"]) == ([Code.OK], SIZE)
    front.assert_idle()


@pytest.mark.parametrize("has_begun", [True, False])
def test_cancelled_list_is_charged_only_for_a_read_that_has_begun(front, has_begun):
    front.files.is_cached, front.files.has_begun = False, has_begun
    client = front.list(1)
    front.clock.advance(0.01)
    client.on_cancel()
    front.clock.advance(2)
    assert (front.pool.ledger.used_bytes, len(front.files.jobs)) == ((SIZE, 1) if has_begun else (0, 0))
    for done in front.files.jobs:
        done(Piece(bytearray(SIZE), []))
    front.assert_idle()


def test_hung_disk_fails_the_call_with_a_timeout(front):
    front.files.is_cached = False
    client = front.list(1)
    front.clock.advance(0.01)
    front.files.jobs.pop()(None)
    front.assert_idle()
    assert client.outcomes == [errors.TIMEOUT]


def test_references_in_pieces_return_credit_only_as_the_client_reads(front):
    client = Client(front, is_reading=False)

    def send(number):
        payload = PIECE.pack(client.sequence, 6 * SIZE, number * SIZE, True) + pack_pieces([REFERENCES])
        front.calls.on_piece(pack_frame(Process.APPLY, Kind.PIECES, 0, payload))

    for number in range(4):
        send(number)
    assert not front.requests(Op.STREAM_CREDIT) and not client.received
    client.is_reading = True
    client.on_writable()
    assert sum(STREAM_CREDIT.unpack(body)[1] for _, body in front.requests(Op.STREAM_CREDIT)) == 2
    send(4)
    send(5)
    front.assert_idle()
    assert (client.received, client.outcomes) == (6 * SIZE, [Code.OK])
