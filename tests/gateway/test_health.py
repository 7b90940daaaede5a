"""The gateway's failure detection against model servers, for every state of a server and of its alternative."""

import itertools

import pytest

from kvorum.gateway.health import TICK_S, HealthMonitor, Rank

RESPONSES = {
    # state: (ping, probe, relays data, delay in ticks)
    "healthy": (True, "closes", False, 0),
    "distant": (True, "closes", False, 4),
    "etcd": (None, "closes", False, 0),
    "distant etcd": (None, "closes", False, 4),
    "full accept queue": (True, None, False, 0),
    "only data": (None, None, True, 0),
    "draining": (None, "refuses", False, 0),
    "no leader": (False, "closes", True, 0),
    "unresponsive": (None, None, False, 0),
}


class Model:
    def __init__(self, *, clients=(1, 1), retry_delay_s=1.0, eligible=(0, 1)):
        self.monitor = HealthMonitor(self, retry_delay_s, eligible.__contains__)
        for index, count in enumerate(clients):
            self.monitor.set_addresses(index, ["address"])
            self.monitor.targets[index].traffic.connections = count
        self.first = self.monitor.targets[0]
        self.evicted = {}
        self.sent = 0
        self._in_flight = {}
        self._ticks = 0

    def run(self, seconds, *states):
        """Returns the times, from now, at which each server lost its connections."""
        self._started_at, self.evicted = self._ticks, {}
        for _ in range(round(seconds / TICK_S)):
            self._ticks += 1
            self.monitor.tick()
            for target, state in zip(self.monitor.targets, states, strict=True):
                is_ready, probe, relays, delay = RESPONSES[state]
                target.traffic.received.total += relays
                if is_ready is not None and self._take(target, "ping", delay):
                    self.monitor.on_ping_response(target, is_ready)
                if probe == "closes" and self._take(target, "probe", delay):
                    self.monitor.on_probe_passed(target)
                elif probe == "refuses" and self._take(target, "probe", delay):
                    self.monitor.on_alive(target)
                    self.monitor.on_dial_failed(target, "refused")
        return self.evicted

    def _take(self, target, kind, delay):
        is_due = self._in_flight.get((target, kind), self._ticks + 1) + delay <= self._ticks
        return is_due and self._in_flight.pop((target, kind))

    def ping(self, target, kind="ping"):
        self.sent += 1
        self._in_flight.setdefault((target, kind), self._ticks)

    def probe(self, target):
        self.ping(target, "probe")

    def evict(self, target, _reason):
        target.traffic.connections = 0
        self.evicted[target.index] = (self._ticks - self._started_at) * TICK_S

    def report(self, target, _error):
        if not target.is_active:
            target.is_ready = None


def started(other="healthy"):
    """Models at every phase of the probes, in which the other server has clients or none."""
    for phase, clients in itertools.product(range(22), (0, 1)):
        model = Model(clients=(1, clients))
        model.run(12 + phase * TICK_S, "healthy", other)
        yield model


@pytest.mark.slow
@pytest.mark.parametrize("state", sorted(RESPONSES.keys() - {"no leader", "unresponsive"}))
def test_server_that_responds_or_relays_keeps_its_connections(state):
    for other in RESPONSES:
        for model in started(other):
            assert 0 not in model.run(15, state, other)
            assert model.first.is_active == (state != "draining")


@pytest.mark.parametrize("other", RESPONSES)
def test_unresponsive_server_loses_its_connections_early_only_if_another_responds(other):
    low, high = (10, 11) if other in ("unresponsive", "draining") else (2, 4.5 if "distant" in other else 2.25)
    for model in started(other):
        assert low <= model.run(15, "unresponsive", other)[0] <= high
        assert not model.first.is_active


@pytest.mark.parametrize("other", ["healthy", "etcd", "no leader", "unresponsive", "draining"])
def test_server_without_leader_loses_its_connections_only_to_one_with_a_leader(other):
    for model in started(other):
        evicted = model.run(15, "no leader", other)
        assert evicted[0] <= 1.75 if other == "healthy" else 0 not in evicted
        assert model.first.rank is Rank.NOT_READY


@pytest.mark.parametrize(("state", "lag_s"), [("no leader", 2.5), ("unresponsive", 0.5)])
@pytest.mark.parametrize("outage_s", [0.5, 2, 8])
def test_common_outage_moves_no_client_although_one_server_fails_first_and_recovers_last(state, lag_s, outage_s):
    for model in started():
        assert not model.run(0.5, state, "healthy")
        assert not model.run(outage_s, state, state)
        assert not model.run(lag_s, state, "healthy")
        assert not model.run(5, "healthy", "healthy")


def test_member_of_the_standby_cluster_is_no_alternative():
    assert not Model(eligible=(0,)).run(9, "unresponsive", "healthy")


@pytest.mark.parametrize("retry_delay_s", [1, 60])
def test_recovered_server_is_activated_after_the_retry_delay(retry_delay_s):
    for clients in (0, 1):
        model = Model(clients=(clients, 1), retry_delay_s=retry_delay_s)
        model.monitor.on_dial_failed(model.first, "refused")
        model.run(retry_delay_s - TICK_S, "etcd", "healthy")
        assert not model.first.is_active
        model.run(TICK_S, "etcd", "healthy")
        assert model.first.is_active


@pytest.mark.parametrize("other", ["unresponsive", "draining", "no leader"])
def test_retry_delay_does_not_apply_without_a_healthy_server(other):
    model = Model(clients=(0, 1), retry_delay_s=3600)
    model.monitor.on_dial_failed(model.first, "refused")
    assert list(model.run(2.5, "healthy", other)) == ([] if other == "draining" else [1])
    assert model.first.is_active


def test_data_from_a_draining_server_does_not_activate_it():
    model = Model()
    model.monitor.on_dial_failed(model.first, "refused")
    assert not model.run(30, "only data", "healthy")
    assert not model.first.is_active


def test_healthy_servers_get_two_pings_per_second_or_one_in_five_seconds_without_clients():
    model = Model(clients=(1, 0))
    model.run(60, "healthy", "healthy")
    assert model.sent == 120 + 12
