"""The pool of a server's clients: what is charged, who waits, who is rejected, and that every byte is returned."""

import pytest
from hpack import NeverIndexedHeaderTuple

from kvorum.base.protocol.methods import AUTHENTICATE, HEALTH_CHECK, KEEP_ALIVE, LOCK, PUT, RANGE, WATCH
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.accounts import (
    CALL_BYTES,
    CONNECTIONS,
    REJECT,
    REQUEST_COPIES,
    REQUESTS,
    WAIT,
    Charge,
    Ledger,
)
from kvorum.base.wire.admission.output import IDLE_SWEEP_S, STALL_S
from kvorum.base.wire.admission.pool import PRESSURE_S
from kvorum.base.wire.admission.rejections import Reason, rejections
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import KIB, MIB
from kvorum.errors import LOGIN_DEFERRED, NO_MEMORY, REQUEST_TOO_MANY_REQUESTS, Code
from tests.fakes import Clock, pool_on
from tests.kvorum.base.wire.peer import Output, ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo

POOL_BYTES = 64 * MIB


class Server:
    """Its unary handlers never respond."""

    def __init__(self):
        self.clock = Clock()
        self.pool = pool_on(self.clock)

    def connect(self):
        unary = dict.fromkeys((PUT, RANGE, LOCK, HEALTH_CHECK, AUTHENTICATE, "/ks" + PUT), lambda *_: None)
        return ServerPeer(unary=unary, streams=dict.fromkeys((WATCH, KEEP_ALIVE), Echo), pool=self.pool).started()

    def fill(self, part, account=None):
        """The pool is this full for as long as the result is referenced."""
        return Charge(account or self.pool.account, CONNECTIONS, int(part * POOL_BYTES))

    def announce(self, size_bytes, path=PUT):
        """A client that has sent only the start of a request."""
        peer = self.connect()
        peer.feed(peer.headers(1, request_fields(path)), data(1, codec.pack_prefix(0, size_bytes) + bytes(100)))
        return peer


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(shares, "clients", POOL_BYTES)
    return Server()


def executing(path, size_bytes):
    def start(server):
        peer = server.connect()
        peer.feed(peer.request(1, bytes(size_bytes), path))
        return peer

    return start


def waiting(server):
    filler, peer = server.fill(0.85), server.announce(MIB)
    assert server.pool.waiters
    filler.resize(0)
    return peer


def granted(server):
    peer = waiting(server)
    server.clock.advance(0.1)
    assert server.pool.waiters.memory_grants
    return peer


def responding(server):
    peer = executing(RANGE, 10)(server)
    peer.calls[1].begin_reply(2 * MIB)
    peer.calls[1].reply_piece(memoryview(bytes(MIB)), False)
    peer.drain()
    server.pool.output.track(Output(peer), MIB)
    server.clock.advance(IDLE_SWEEP_S)
    assert server.pool.usage()["responses"]
    return peer


STATES = {
    "small write": executing(PUT, 10),
    "medium read": executing(RANGE, 5000),
    "large write": executing(PUT, 40_000),
    "large read": executing(RANGE, 40_000),
    "half received": lambda server: server.announce(MIB),
    "waiting": waiting,
    "granted": granted,
    "responding": responding,
    "half received on a stream": lambda server: server.announce(MIB, WATCH),
}


def fail(peer):
    stream = peer.core.streams[1]
    stream.end(Code.INTERNAL, "") if stream.route.is_endless else stream.fail(Code.INTERNAL, "")


ENDINGS = {
    "error": fail,
    "reset": lambda peer: peer.feed(frames.rst_stream(1, frames.ErrorCode.CANCEL)),
    "deadline": lambda peer: peer.core.expire(peer.core.streams[1]),
    "disconnect": lambda peer: peer.core.on_connection_lost("closed"),
    "protocol violation": lambda peer: (peer.feed(data(0, b"x")), peer.core.on_connection_lost("closed")),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("state", STATES)
def test_every_charge_returns_to_zero(server, state, ending):
    peer = STATES[state](server)
    assert any(server.pool.usage().values())
    ENDINGS[ending](peer)
    peer.calls.clear()
    server.clock.advance(2 * IDLE_SWEEP_S)
    assert not any(server.pool.usage().values()) and not (server.pool.waiters or server.pool.waiters.memory_grants)


@pytest.mark.parametrize("size_bytes", [10, 5000, 40_000])
def test_response_frees_the_request(server, size_bytes):
    executing(PUT, size_bytes)(server).calls[1].reply(b"")
    assert not any(server.pool.usage().values())


@pytest.mark.parametrize("ending", ["response", "error", "dropped"])
@pytest.mark.parametrize("size_bytes", [10, 5000, 40_000])
def test_call_whose_client_has_left_is_charged_until_its_handler_is_done_with_it(server, size_bytes, ending):
    peer = executing(PUT, size_bytes)(server)
    peer.core.on_connection_lost("closed")
    assert server.pool.ledger.used_bytes >= max(CALL_BYTES, size_bytes)
    if ending == "dropped":
        peer.calls.clear()
    else:
        peer.calls[1].respond(ending == "error", "", b"")
    assert server.pool.ledger.used_bytes == 0


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("is_short", [False, True])
def test_half_received_request_is_rejected_only_if_it_stalls_while_the_pool_is_short(server, is_short, is_slow):
    peer, before = server.announce(MIB), rejections[Reason.STALLED_REQUEST]
    filler = server.fill(0.71 * is_short)
    for _ in range(4):
        server.clock.advance(STALL_S - 1)
        peer.feed(*[data(1, bytes(16_384))] * is_slow)
    assert (1 not in peer.core.streams) == (is_short and not is_slow) == rejections[Reason.STALLED_REQUEST] - before
    filler.resize(0)


def stopping_fill(account, level):
    """The percentage of the pool at which the account stops."""
    ledger = account.ledger
    return next(n for n in range(200) if not account.fits(level, n * ledger.max_bytes // 100 - ledger.used_bytes))


def test_larger_tenants_stop_first_and_within_them_the_larger_connections():
    ledger, accounts = Ledger(1024 * MIB), []
    for tenant, size_bytes in (("a", 300 * MIB), ("a", 10 * MIB), ("b", 20 * MIB), ("c", 30 * KIB)):
        accounts.append(account := ledger.new_account())
        account.move_to(tenant)
        account.charge(size_bytes, CONNECTIONS)
    ledger.review_tenants()
    fills = [stopping_fill(account, REJECT) for account in accounts]
    assert fills == sorted(set(fills)) and fills[0] > 80
    assert [stopping_fill(account, WAIT) for account in accounts] == [fill - 10 for fill in fills]


def test_client_that_fills_the_pool_keeps_its_session_while_others_connect_and_call(server):
    heavy, other = server.connect(), server.connect()
    filler = server.fill(0.82, heavy.account)
    assert heavy.status(heavy.feed(heavy.request(1, b"", RANGE))[0]) == REQUEST_TOO_MANY_REQUESTS
    assert heavy.status(heavy.feed(heavy.headers(3, request_fields(WATCH)))[0]) == NO_MEMORY
    heavy.feed(heavy.headers(5, request_fields(KEEP_ALIVE)), heavy.request(7, b"", HEALTH_CHECK))
    heavy.feed(heavy.request(9, b"", AUTHENTICATE))
    other.feed(other.request(1, b"", PUT), other.headers(3, request_fields(WATCH)))
    assert (list(heavy.core.streams), list(other.core.streams)) == ([5, 7, 9], [1, 3])
    assert server.pool.admits_connection()
    filler.resize(0)


def test_login_that_is_rejected_gets_an_error_that_clients_retry(server):
    peer = executing(AUTHENTICATE, 0)(server)
    peer.calls[1].fail(*REQUEST_TOO_MANY_REQUESTS)
    assert peer.status(peer.drain()[0]) == LOGIN_DEFERRED and "etcdserver" not in LOGIN_DEFERRED.message


@pytest.mark.parametrize("is_trusted", [False, True])
def test_only_a_proxys_calls_are_charged_to_their_keyspace(server, is_trusted):
    peer = server.connect()
    if is_trusted:
        peer.core.trust()
    peer.feed(peer.request(1, b"", "/ks/a.1" + PUT))
    assert server.pool.ledger.shared_account("a.1").tenant.size_bytes == CALL_BYTES * is_trusted
    assert peer.account.size_bytes == CALL_BYTES * (not is_trusted)


@pytest.mark.slow
def test_headers_that_never_repeat_take_little_memory_and_are_charged(server):
    peer = server.connect()
    for number in range(300):
        fields = request_fields(RANGE, [NeverIndexedHeaderTuple(b"traceparent", b"%055d" % number)])
        peer.feed(peer.headers(2 * number + 1, fields), data(2 * number + 1, message(b""), end=True))
        peer.calls.pop(2 * number + 1).reply(b"")
        peer.core.tick(peer.now)
        assert peer.account.size_bytes < 64 * KIB
    assert peer.account.size_bytes > 0 and len(peer.core._heads.by_block) <= 40
    peer.core.on_connection_lost("closed")
    assert peer.account.size_bytes == 0


def test_socket_caps_fall_with_the_connections_but_a_single_sender_regains_its_window(server):
    caps = []
    for server.pool.connections in range(1, 1000):
        caps.append(server.pool.socket_bytes(16 * KIB, 512 * KIB))
    assert caps[0] == 512 * KIB and sum(caps) < 0.8 * POOL_BYTES
    window = 64 * KIB
    for _ in range(3):
        window = server.pool.next_window_bytes(server.pool.account, window)
    assert window == 16 * MIB


def test_first_windows_of_all_connections_leave_half_of_the_pool(server):
    windows = []
    for server.pool.connections in range(1, 1000):
        windows.append(server.connect().core.windows.connection_window)
    assert windows[0] == POOL_BYTES // 8 and windows[-1] == 64 * KIB
    assert sum(window - 64 * KIB for window in windows) < POOL_BYTES // 2


def test_pressure_is_reported_only_while_it_is_sustained(server):
    def pressure_after(seconds):
        for _ in range(int(seconds)):
            server.clock.advance(1)
            server.pool.tick()
        return [labels[0] for labels, value in server.pool.metrics()["kvorum_memory_pressure"] if value]

    filler = server.fill(0.75)
    assert pressure_after(PRESSURE_S / 2) == []
    assert pressure_after(PRESSURE_S) == ["connections"]
    filler.resize(0)
    assert pressure_after(4) == []


@pytest.mark.parametrize("size_bytes", [20 * KIB, 200 * KIB, 500 * KIB])
@pytest.mark.parametrize("percent", range(70, 98, 3))
def test_grants_of_moderate_size_in_a_short_pool_leave_memory_for_the_smallest_clients(server, percent, size_bytes):
    ledger, _fill = server.pool.ledger, server.fill(percent / 100)
    accounts = [ledger.new_account() for _ in range(1000)]
    granted = [account for account in accounts if server.pool.waiters.try_memory_grant(account, account, size_bytes)]
    for account in granted:
        account.charge(REQUEST_COPIES * size_bytes, REQUESTS)
    assert len(granted) >= (2 if percent < 92 else 1) and ledger.new_account().fits_call()


@pytest.mark.parametrize(("percent", "is_granted"), [(88, True), (91, True), (94, True), (96, False)])
def test_second_grant_stops_before_the_first_in_a_nearly_full_pool(server, percent, is_granted):
    ledger, waiters, _fill = server.pool.ledger, server.pool.waiters, server.fill(percent / 100)
    assert waiters.try_memory_grant("first", ledger.new_account(), 20 * KIB)
    assert waiters.try_memory_grant("second", ledger.new_account(), 20 * KIB) == is_granted


@pytest.mark.parametrize("percent", range(88, 100))
def test_small_requests_do_not_overtake_a_large_one_in_a_nearly_full_pool(server, percent):
    account, waiters, _fill = server.pool.ledger.new_account(), server.pool.waiters, server.fill(percent / 100)
    for number in range(50):
        if is_large_granted := waiters.try_memory_grant("large", account, 10 * MIB):
            waiters.remove("large")
        assert waiters.try_memory_grant(number, account, 100 * KIB) == is_large_granted


@pytest.mark.parametrize(("senders", "part"), [(1, 1 / 2), (2, 1 / 3), (20, 1 / 4), (100, 1 / 4)])
def test_windows_take_less_of_the_free_memory_as_more_connections_send(server, senders, part):
    pool, _fill = server.pool, server.fill(0.2)
    accounts = [pool.ledger.new_account() for _ in range(senders)]
    for _ in range(2):  # the first round counts the senders
        windows = [pool.next_window_bytes(account, POOL_BYTES) for account in accounts]
    assert sum(windows) == pytest.approx((pool.ledger.short_bytes - pool.ledger.used_bytes) * part, rel=0.03)


@pytest.mark.parametrize("in_flight_bytes", [0, 16 * KIB, 48 * KIB])
def test_input_in_flight_does_not_put_a_waiting_request_behind_later_ones(server, in_flight_bytes):
    fill = server.fill(0.85)
    first = server.announce(MIB)
    for _ in range(in_flight_bytes // (16 * KIB)):
        first.feed(data(1, bytes(16 * KIB)))
    peers = [first, server.announce(MIB), server.announce(MIB)]
    assert len(server.pool.waiters) == len(peers)
    fill.resize(0)
    server.clock.advance(0.1)
    assert list(server.pool.waiters.memory_grants) == [peer.core.streams[1] for peer in peers]


def connection_credit(peer):
    return sum(frame.number for frame in peer.drain() if frame.kind == frames.WINDOW_UPDATE and not frame.stream_id)


@pytest.mark.parametrize("size_bytes", [20 * KIB, 200 * KIB, MIB])
def test_granted_request_can_arrive_in_one_round_trip_and_leaves_no_larger_window(server, size_bytes):
    server.pool.connections, fill = 1000, server.fill(0.85)
    peer = server.announce(size_bytes)
    missing_bytes, window_bytes = size_bytes - 100, peer.core.windows.connection_window
    assert window_bytes < 64 * KIB and server.pool.waiters and not connection_credit(peer)
    fill.resize(int(0.72 * POOL_BYTES))
    server.clock.advance(0.1)
    assert window_bytes + connection_credit(peer) == max(window_bytes, missing_bytes)
    for start in range(0, missing_bytes, 16 * KIB):
        piece = bytes(min(16 * KIB, missing_bytes - start))
        peer.feed(data(1, piece, end=start + len(piece) == missing_bytes))
    assert 1 in peer.calls and peer.core.windows.connection_window <= peer.core.windows.max_connection_window


def grant_order(server, sizes, *, repeats=()):
    """Returns the sizes of the first 40 grants. One request is granted at a time, and
    then ends. If its size is in `repeats`, its client sends another."""
    fill, waiters, granted, order = server.fill(0.85), server.pool.waiters, [], []

    def wait(size_bytes):
        key, account = object(), server.pool.ledger.new_account()

        def try_resume():
            if len(granted) == 1 or not waiters.try_memory_grant(key, account, size_bytes):
                return False
            granted.append(key)
            order.append(size_bytes)
            return True

        waiters.add(key, account, try_resume, size_bytes=size_bytes)

    for size_bytes in sizes:
        wait(size_bytes)
    while len(order) < 40:
        server.clock.advance(0.2)
        waiters.remove(granted.pop())
        if order[-1] in repeats:
            wait(order[-1])
    fill.resize(0)
    return order


@pytest.mark.parametrize("size_bytes", [20 * KIB, 200 * KIB])
def test_smaller_request_does_not_wait_for_a_burst_of_large_ones(server, size_bytes):
    assert size_bytes in grant_order(server, [MIB] * 200 + [size_bytes])[:2]


@pytest.mark.parametrize("earlier", [0, 1, 10])
def test_flood_of_smaller_requests_at_most_doubles_the_grants_before_a_large_one(server, earlier):
    sizes = [MIB] * earlier + [MIB + 1] + [20 * KIB] * 200
    assert MIB + 1 in grant_order(server, sizes, repeats=[20 * KIB])[: 2 * (earlier + 1)]


def test_requests_of_similar_size_resume_in_order_of_arrival(server):
    sizes = [MIB - 1 - index for index in range(40)]
    assert grant_order(server, sizes) == sizes


def test_grpc_request_waits_with_its_announced_size(server):
    fill = server.fill(0.85)
    burst, small = [server.announce(MIB) for _ in range(40)], server.announce(20 * KIB)
    server.clock.advance(0.1)
    grants = server.pool.waiters.memory_grants
    for _ in range(2):
        next(iter(grants)).end_memory_grant()
        server.clock.advance(0.1)
    assert small.core.streams[1] in grants and burst[-1].core.streams[1] not in grants
    fill.resize(0)
