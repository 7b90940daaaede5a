"""The gateway's dials, names and probes, with real sockets, a manual clock and a fake resolver."""

import contextlib
import select
import socket
import threading
from types import SimpleNamespace

import pytest

from kvorum.base.net import ping
from kvorum.base.net.tcp_keepalive import DEAD_PEER_TIMEOUT_S, PROBE_INTERVAL_S
from kvorum.gateway.balance import Balancer, Endpoint
from kvorum.gateway.dial import DIAL_TIMEOUT_S, dial_error_text
from kvorum.gateway.health import TICK_S
from kvorum.gateway.names import REFRESH_S, Names
from kvorum.gateway.pool import EndpointPool
from kvorum.gateway.process import Gateway
from kvorum.gateway.relay import Relay
from loadtest.harness.launcher import wait_until
from tests.gateway.backends import Backend, dropping_syns
from tests.waiting import DEADLINE_S

UNUSED = "127.0.0.77"
"""An address without a listener."""
OWN = "127.0.0.78"
UNCHECKABLE = "127.0.0.79"


def is_own(address, _port):
    if address == UNCHECKABLE:
        raise OSError("too many open files")
    return address == OWN


class Harness:
    """A gateway in this thread. Its clock moves only in `tick`."""

    def __init__(self, stack):
        self.now_s = 1000.0
        self.addresses = {}
        self.lookups = []
        self.hung_names = set()
        self.logged = []
        self._stack = stack
        self._released = threading.Event()
        stack.callback(self._released.set)

    def start(self, port, **addresses):
        def now():
            return self.now_s

        def log(text, **_fields):
            self.logged.append(text)

        self.addresses = addresses
        epoll, logger = select.epoll(), SimpleNamespace(info=log, warn=log, error=log)
        names, relay = Names(self._lookup, now), Relay(epoll, 0)
        balancer = Balancer([Endpoint(host, port) for host in addresses], lambda: 0.5)
        options = {"retry_delay_s": 1, "is_eligible": lambda _: True, "is_own": is_own}
        self.pool = EndpointPool(balancer, names, relay, epoll, logger, now, **options)
        for result in names.resolve_at_start(addresses):
            self.pool.on_resolved(result)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        polling = SimpleNamespace(poll=lambda *_: epoll.poll(0), register=epoll.register, close=epoll.close)
        self.gateway = Gateway(self._listener, self.pool, relay, polling, 100, logger, None, None, now)
        self.gateway._start_accepting()
        self._stack.callback(self.gateway._close)

    def _lookup(self, host):
        self.lookups.append(host)
        if host in self.hung_names:
            self._released.wait()
        if not self.addresses[host]:
            raise OSError(0, "No such host")
        return self.addresses[host]

    def tick(self, seconds=TICK_S):
        self.now_s += seconds
        for _ in range(3):
            self.gateway._run_once()

    def run_until(self, condition, step_s=0):
        wait_until(lambda: self.tick(step_s) or condition(), "the gateway", DEADLINE_S)

    def connect(self):
        return self._stack.enter_context(socket.create_connection(self._listener.getsockname()))

    def echoes(self, client=None, step_s=0):
        client = client or self.connect()
        client.sendall(b"x")
        readable = select.poll()
        readable.register(client, select.POLLIN)
        self.run_until(lambda: readable.poll(0), step_s)
        with contextlib.suppress(ConnectionResetError):
            return client.recv(1) == b"x"
        return False

    def listed(self):
        return [target.address for target in self.pool.monitor.candidates()]


@pytest.fixture
def harness():
    with contextlib.ExitStack() as stack:
        yield Harness(stack)


@pytest.fixture
def backend():
    with Backend() as server:
        yield server


def test_ip_address_is_dialed_without_dns_lookup(harness, backend):
    harness.start(backend.port, **{"::1": [], "127.0.0.1": []})
    harness.tick(REFRESH_S)
    assert harness.echoes()
    assert harness.lookups == []


def test_dialed_socket_has_keepalive_and_no_delay(harness, backend):
    harness.start(backend.port, infra0=["127.0.0.1"])
    results = []
    harness.pool.dialer.dial("127.0.0.1", backend.port, lambda sock, _: results.append(sock))
    harness.run_until(lambda: results)
    with results[0] as sock:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == PROBE_INTERVAL_S
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == DEAD_PEER_TIMEOUT_S * 1000


def test_dial_to_unresponsive_address_times_out_and_close_abandons_it(harness):
    with dropping_syns() as port:
        harness.start(port, infra0=[UNUSED])
        results = []
        harness.pool.dialer.dial("127.0.0.1", port, lambda _, code: results.append(code))
        harness.tick(DIAL_TIMEOUT_S - TICK_S)
        assert not results
        harness.tick()
        harness.pool.dialer.dial("127.0.0.1", port, lambda _, code: results.append(code))
        harness.pool.dialer.close()
    assert [dial_error_text("::1", 1, code) for code in results] == ["dial tcp [::1]:1: i/o timeout"]


def test_refusing_addresses_of_a_name_are_skipped_without_deactivating_it(harness, backend):
    harness.start(backend.port, infra0=[UNUSED, "::1", "127.0.0.1"])
    assert harness.echoes()
    assert harness.logged == []


def test_client_that_dials_an_unresponsive_address_gets_the_next(harness, backend):
    with dropping_syns(UNUSED, backend.port):
        harness.start(backend.port, infra0=[UNUSED, "127.0.0.1"])
        client = harness.connect()
        harness.run_until(lambda: harness.pool.states[0].connections, TICK_S)
        assert harness.pool.best_addresses() == {0: "127.0.0.1"}
        assert harness.echoes(client)


@pytest.mark.parametrize("fault", ["no record", "hung", "own address", "no descriptor"])
def test_known_addresses_stay_in_use_when_dns_fails(harness, backend, fault):
    harness.start(backend.port, infra0=["127.0.0.1"])
    harness.addresses["infra0"] = {"own address": [OWN], "no descriptor": [UNCHECKABLE]}.get(fault, [])
    harness.hung_names = {"infra0"} if fault == "hung" else set()
    harness.run_until(lambda: len(harness.lookups) >= (2 if fault == "hung" else 4), REFRESH_S)
    harness.tick(REFRESH_S)
    assert harness.echoes()
    assert harness.logged.count("failed to resolve endpoint host") == (fault != "hung")
    assert fault != "hung" or len(harness.lookups) == 2


@pytest.mark.slow
def test_start_waits_for_no_hung_name_and_adds_a_record_that_appears(harness, backend):
    harness.hung_names = {"hung"}
    harness.start(backend.port, hung=[], late=[], infra0=["127.0.0.1"])
    assert harness.echoes()
    harness.addresses["late"] = [UNUSED]
    harness.run_until(lambda: UNUSED in harness.listed(), TICK_S)


def test_address_that_leaves_dns_keeps_its_clients_and_gets_no_more(harness, backend):
    harness.start(backend.port, infra0=["127.0.0.1"])
    client = harness.connect()
    assert harness.echoes(client)
    harness.addresses["infra0"] = [UNUSED]
    harness.run_until(lambda: harness.echoes(client) and harness.listed() == [UNUSED], REFRESH_S)
    assert not harness.echoes()
    assert harness.echoes(client)
    client.close()
    harness.run_until(lambda: len(harness.pool.monitor.targets) == 1, TICK_S)
    assert harness.pool.states[0].received_bytes >= 3


@pytest.mark.slow
def test_server_that_accepts_nothing_but_responds_to_pings_keeps_its_idle_client(harness):
    """A reconnect storm fills the accept queue for many seconds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        harness.start(listener.getsockname()[1], infra0=["127.0.0.1"])
        harness.connect()
        harness.run_until(lambda: harness.pool.states[0].connections)
        harness.tick()
        with listener.accept()[0], listener.accept()[0] as pings:
            pings.settimeout(DEADLINE_S)
            for _ in range(100):
                assert pings.recv(100) == ping.CAPACITY_PING
                pings.sendall(ping.READY)
                harness.tick()
                harness.tick()
            assert harness.logged == []
            harness.run_until(lambda: harness.pool.states[0].evicted_connections, TICK_S)
