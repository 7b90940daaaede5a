"""The windows of keyspaces, and requests that apply has parked."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.ranges import HEALTH_GETS
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Code
from kvorum.node.front.dispatch import lease_forwarding, proposals, windows
from kvorum.node.front.dispatch.windows import WINDOW_BYTES
from kvorum.node.front.services.lock_attempts import LockAttempts
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.node.links.requests import (
    ADDRESS,
    DEFERRABLE,
    DEFERRED,
    INTERNAL_USER,
    MORE,
    PIECE,
    READ,
    RECORD,
    REPLY,
    STREAM_CREDIT,
    Op,
    iter_batches,
    iter_records,
)
from kvorum.node.links.state import StateQueries
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, Description, Settings
from tests.kvorum.base.wire.peer import ServerPeer
from tests.node.front.calls import make_calls

NOISY, QUIET = ADDRESS.pack(1, 1), ADDRESS.pack(2, 1)
WINDOW = 4


class Front:
    """`sent` has the sequences by request body, and `results` the outcomes by token."""

    def __init__(self, has_tenants=True):
        self.sent, self.ops, self.results, self.soon, self.time = {}, {}, {}, [], 0.0
        self.calls = make_calls(
            send=self._on_frame,
            call_soon=self.soon.append,
            call_later=lambda _delay_s, _callback: SimpleNamespace(cancel=lambda: None),
            now=lambda: self.time,
        )
        self.calls.windows.has_tenants = has_tenants
        self.calls.on_leadership(single_voter=False)
        self.calls.reads.batcher.is_enabled = False

    def _on_frame(self, _process, kind, data):
        if kind == Kind.PROPOSALS:
            (batch,) = iter_batches(data)
            for sequence, record in enumerate(iter_records(data, batch), batch.first_sequence):
                self.sent[record[RECORD.size + RECORD.unpack_from(record)[3] :]] = sequence
        while kind == Kind.READS and data:
            length, op, _, user_bytes, sequence = READ.unpack_from(data)
            self.sent[data[READ.size + user_bytes : READ.size + length]] = self.ops[op] = sequence
            data = data[READ.size + length :]

    def __call__(self, token):
        return CallbackCall(partial(self.results.__setitem__, token))

    def run(self):
        while self.soon:
            self.soon.pop(0)()

    def put(self, tokens, address=NOISY, user=b""):
        for token in tokens:
            self.calls.proposals.propose(self(token), Op.PUT, b"%d" % token, user, address)
        self.run()

    def respond(self, *sequences, code=0, body=b""):
        replies = b"".join(REPLY.pack(sequence, len(body), code) + body for sequence in sequences)
        self.calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, replies))
        self.run()

    @property
    def sent_tokens(self):
        return [int(body) for body in self.sent if body.isdigit()]


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_CALLS", WINDOW)


@pytest.mark.parametrize(
    ("timeout_s", "waits_s", "is_shed"),
    [(1.0, [0.22] * WINDOW, False), (1.0, [0.24] * WINDOW, True), (None, [1.0] * WINDOW, False)],
)
def test_first_write_of_a_lock_attempt_is_shed_in_its_keyspaces_queue(timeout_s, waits_s, is_shed):
    front = Front()
    attempts = LockAttempts(Mock(), Mock(), Mock(), lambda: front.time)
    front.put(range(WINDOW))
    for token in range(WINDOW, 2 * WINDOW):
        write = front(token)
        attempts.begin_write(timeout_s, write)
        front.calls.proposals.propose(write, Op.TXN, b"%d" % token, b"", NOISY)
    last_attempt, release = 2 * WINDOW - 1, 2 * WINDOW
    front.put([release])
    for token, wait_s in enumerate(waits_s):
        front.time += wait_s
        front.respond(front.sent[b"%d" % token])
    assert (last_attempt in front.sent_tokens) != is_shed
    assert front.results.get(last_attempt) == (errors.REQUEST_TOO_MANY_REQUESTS if is_shed else None)
    assert (release in front.sent_tokens) == is_shed
    assert front.calls.proposals.failed == 0


@pytest.mark.parametrize("address", [NOISY, b""])
def test_writes_beyond_window_wait_in_order_while_neighbour_proceeds(address):
    front = Front()
    front.put(range(8), address)
    front.put([100], QUIET)
    assert front.sent_tokens == [0, 1, 2, 3, 100]
    front.respond(front.sent[b"2"], front.sent[b"0"])
    front.put([8], address)
    assert front.sent_tokens == [0, 1, 2, 3, 100, 4, 5]


@pytest.mark.parametrize("has_neighbour", [True, False])
def test_window_narrows_while_cpu_is_short_and_a_neighbour_is_active(has_neighbour):
    front = Front()
    front.calls.windows._is_cpu_short = lambda: True
    front.put(range(8))
    front.put([100] * has_neighbour, QUIET)
    front.respond(*(front.sent[b"%d" % token] for token in range(WINDOW)))
    assert front.sent_tokens[WINDOW:] == ([100, 4] if has_neighbour else [4, 5, 6, 7])


def test_open_range_streams_do_not_block_a_neighbours_write(monkeypatch):
    monkeypatch.setattr("kvorum.node.front.dispatch.proposals.MAX_PROPOSALS", 3)
    front = Front()
    for token in range(5):
        front.calls.reads.read(front(token), Op.RANGE_STREAM, b"", 0, b"", NOISY)
    front.put([100], QUIET)
    assert front.sent_tokens == [100]


def test_large_write_fills_window():
    front = Front()
    front.calls.proposals.propose(front(0), Op.PUT, bytes(WINDOW_BYTES), b"", NOISY)
    front.put([1])
    assert not front.sent_tokens
    front.respond(1, code=Code.NOT_FOUND)
    assert front.sent_tokens == [1]


def test_expired_queue_rejects_and_counts_only_its_keyspace():
    front = Front()
    front.put(range(10))
    front.put(range(100, 100 + WINDOW), QUIET)
    described = Description(entry=CatalogEntry(name="noisy", settings=Settings(weight=2)))
    front.respond(front.ops[Op.DESCRIBE], body=described.SerializeToString())
    assert front.sent_tokens[-4:] == [4, 5, 6, 7]  # the weight has doubled the window
    front.calls.windows.expire(9)
    assert front.results == dict.fromkeys((8, 9), errors.REQUEST_TOO_MANY_REQUESTS)
    assert front.calls.windows.metrics() == {"kvorum_keyspace_rejected_requests_total": [[["noisy"], 2]]}


def test_release_waits_in_the_queue_for_as_long_as_its_client():
    front = Front()
    front.put(range(WINDOW))
    front.calls.proposals.propose(front(9), Op.DELETE_RANGE, b"\n\1k", b"", NOISY)
    front.calls.windows.expire(60)
    front.respond(front.sent[b"0"])
    assert 9 not in front.results and b"\n\1k" in front.sent


def test_keep_alives_and_operator_bypass_full_window():
    front = Front()
    for token in range(WINDOW + 1):
        front.calls.reads.read(front(token), Op.RANGE, b"%d" % token, 0, b"", NOISY)
    front.calls.reads.read(front(10), Op.LEASE_KEEP_ALIVE, b"10", 0, b"", NOISY)
    front.calls.reads.read(front(11), Op.HASH_KV, b"11", 0, INTERNAL_USER, NOISY)
    front.run()
    assert front.sent_tokens == [0, 1, 2, 3, 10, 11]


@pytest.mark.parametrize(("address", "sent"), [(b"", WINDOW + 1), (NOISY, WINDOW)])
def test_logins_have_a_window_only_in_a_named_keyspace(address, sent):
    front = Front()
    for token in range(WINDOW + 1):
        front.calls.reads.read(front(token), Op.PASSWORD, b"%d" % token, 0, b"", address)
    front.run()
    assert front.sent_tokens == list(range(sent))


def test_queued_write_is_rejected_after_timeout_and_never_proposed():
    front = Front()
    front.put(range(WINDOW + 1))
    front.time = 9
    front.calls.tick()
    front.run()
    assert (front.results[0], front.results[WINDOW]) == (errors.TIMEOUT, errors.REQUEST_TOO_MANY_REQUESTS)
    front.put([10])
    assert front.sent_tokens == [0, 1, 2, 3, 10]


def test_default_keyspace_is_limited_once_a_named_one_exists():
    front = Front(has_tenants=False)
    front.calls.tick()
    assert not front.sent  # an idle front does not look
    front.put(range(8), b"")
    front.calls.tick()
    front.run()
    front.respond(front.ops[Op.KEYSPACE_LIST], body=Catalog(total=1).SerializeToString())
    front.put(range(8, 16), b"")
    assert front.sent_tokens == list(range(8 + WINDOW))


def test_parked_write_outlives_timeout_and_is_timed_once():
    front = Front(has_tenants=False)
    front.calls.reads.read(front(9), Op.RANGE, b"9")  # so that the puts share a batch
    front.put(range(3), b"")
    front.respond(2, code=MORE)
    front.respond(3, 1)
    assert (front.calls.proposals.pending, front.calls.proposals.oldest_at) == (1, None)
    front.time = 60
    front.calls.expire()
    assert 1 not in front.results
    for offset in (0, 2):
        front.calls.on_piece(pack_frame(Process.APPLY, Kind.PIECES, 0, PIECE.pack(2, 4, offset, False) + b"ab"))
    assert (front.results[1], front.calls.proposals.pending, front.calls.proposals._sent_bytes) == (b"abab", 0, 0)
    ((_, histogram),) = front.calls.proposals.request_s.snapshot()
    assert (histogram["count"], histogram["sum"]) == (3, 60)


@pytest.mark.parametrize(("limit", "value"), [("MAX_PROPOSALS", 3), ("MAX_PROPOSAL_BYTES", 50)])
def test_parked_writes_do_not_delay_another_keyspace(monkeypatch, limit, value):
    monkeypatch.setattr(proposals, limit, value)
    front = Front()
    for token in range(3):
        front.put([token])
        front.respond(front.sent[b"%d" % token], code=MORE)
    front.put([3], QUIET)
    assert front.sent_tokens == [0, 1, 2, 3]


@pytest.mark.parametrize("leaves_first", [True, False])
def test_queued_read_is_cancelled_when_its_client_leaves(leaves_first):
    front, peer = Front(), ServerPeer(unary={"/t.S/Echo": lambda *_: None}).started()
    peer.feed(peer.request(1))
    front.calls.reads.read(peer.calls[1], Op.HASH_KV, b"1", 0, b"", NOISY)
    if leaves_first:
        peer.core.on_connection_lost("closed")
    front.respond(front.sent[b"1"], code=MORE)
    assert (Op.STREAM_CREDIT in front.ops) == leaves_first
    peer.core.on_connection_lost("closed")
    front.run()
    assert STREAM_CREDIT.pack(front.sent[b"1"], False) in front.sent


def test_keyspace_holds_one_slot_of_reply_budget():
    front = Front()
    for token, address in enumerate((NOISY, NOISY, NOISY, QUIET)):
        front.calls.reads.read(front(token), Op.RANGE, b"%d" % token, DEFERRABLE, b"", address)
    front.run()
    first = dict(front.sent)
    front.respond(*first.values(), code=DEFERRED)
    assert [body for body in first if front.sent[body] != first[body]] == [b"0", b"3"]


def test_keyspace_leaves_half_of_lease_queries_to_others(monkeypatch):
    monkeypatch.setattr(lease_forwarding, "MAX_REQUESTS", 8)
    front = Front()
    for token in range(7):
        front.calls.leader_reads.query(front(token), Op.LEASE_KEEP_ALIVE, b"", 0, b"", NOISY if token < 6 else QUIET)
    assert front.results == dict.fromkeys((4, 5), errors.REQUEST_TOO_MANY_REQUESTS)


def test_ttl_queries_do_not_use_up_the_limit_of_renewals(monkeypatch):
    monkeypatch.setattr(lease_forwarding, "MAX_REQUESTS", 2)
    front = Front(has_tenants=False)
    for token, op in enumerate([*[Op.LEASE_TIME_TO_LIVE] * 3, Op.LEASE_KEEP_ALIVE]):
        front.calls.leader_reads.query(front(token), op, b"")
    assert list(front.results) == [2]


@pytest.mark.parametrize("address", [NOISY, b""])
@pytest.mark.parametrize(("op", "body"), [*((Op.RANGE, body) for body in HEALTH_GETS), (Op.PASSWORD, b"user")])
def test_probe_or_login_passes_the_queued_reads_of_its_keyspace(address, op, body):
    front = Front()
    for token in range(2 * WINDOW):
        front.calls.reads.read(front(token), Op.RANGE, b"%d" % token, 0, b"", address)
    front.calls.reads.read(front(100), op, body, 0, b"", address)
    front.run()
    assert body in front.sent


@pytest.mark.parametrize("is_swept", [False, True])
def test_newest_read_enters_the_window_first_after_a_client_has_given_up(is_swept):
    front = Front()
    for token in range(2 * WINDOW):
        front.calls.reads.read(Mock(is_closed=token == WINDOW, hooks=None), Op.RANGE, b"%d" % token, 0, b"", NOISY)
    front.run()
    if is_swept:
        front.calls.expire()
    front.respond(front.sent[b"0"])
    assert front.sent_tokens[WINDOW:] == [2 * WINDOW - 1]


def test_status_calls_that_arrive_during_a_query_share_the_next():
    requests, results = [], []
    states = StateQueries(lambda _to, _kind, payload: requests.append(payload), lambda *_: Mock())
    for _ in range(100):
        states.query_shared({Process.APPLY}, lambda reports: results.append(reports[Process.APPLY]))
    for number in range(2):
        assert len(requests) == number + 1
        data = pack_frame(Process.APPLY, Kind.STATE, 0, requests[number] + b"%d" % number)
        states.on_state(SimpleNamespace(sender=Process.APPLY, data=data))
    assert (results, len(requests)) == ([0] + [1] * 99, 2)
