"""With --drain-period=auto, a stopping proxy drains only while its clients move to another one."""

import asyncio
import contextlib
import http.client
import os
import signal
import ssl
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import CLIENTS_REPORT
from kvorum.errors import Code
from kvorum.pb.clients_pb2 import ClientQuery, ServerProcess
from kvorum.proxy.operator.siblings import Siblings
from kvorum.proxy.server.auto_drain import drain_if_replaceable
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Gateway
from tests import virtual_time
from tests.identities.site import Site, watching
from tests.upgrade.releases import OLDEST_ROLLING, export_source_tree, use_source_tree
from tests.waiting import wait_for

OWN = ServerProcess(name="own", address="own:1", client_url="https://balancer:1", routing=b"same")
MAX_S = 60
DRAINING, STOPPED, NOT_READY = {"problem": "draining"}, {"has_stopped": True}, {"problem": "not ready"}


def reports(start_s=-20, end_s=30, **fields):
    """One report per second, each with its time relative to the signal."""
    same = {"name": "other", "address": "other:1", "client_url": OWN.client_url, "routing": OWN.routing}
    return [(second + 0.95, same | fields) for second in range(start_s, end_s)]


def stop(history, *, connections=1000, delays_s=(0,), code=Code.OK, returns=lambda _index, _elapsed_s: False):
    """Returns the drain's period, whether it was completed, and the time until the stop. Each member has a delay.

    `returns` decides whether a client comes back, from its number and the time of its retirement.
    """

    async def scenario():
        loop, result = asyncio.get_running_loop(), SimpleNamespace(period_s=None, is_complete=False)
        signaled_at, clients = loop.time(), set(range(connections))

        def call(path, _request, done, _fields, _timeout_s, endpoint=None):
            now = loop.time() - signaled_at
            last = {fields.get("index"): fields | {"report_age_s": now - at} for at, fields in history if at <= now}
            listed = ClientQuery(proxies=[OWN, *last.values()] if path == CLIENTS_REPORT and not code else [])
            loop.call_later(endpoint.delay_s if endpoint else 0, done, code, "", listed.SerializeToString())

        async def drain(period_s):
            result.period_s = period_s
            result.started_s = loop.time() - signaled_at
            for index in range(connections):
                due_s = result.started_s + index * period_s / connections
                if (wait_s := signaled_at + due_s - loop.time()) > 0:
                    await asyncio.sleep(wait_s)
                clients.remove(index)
                if returns(index, due_s):
                    clients.add(connections + index)
            result.is_complete = True

        endpoints = SimpleNamespace(all=[SimpleNamespace(address="member", delay_s=delay_s) for delay_s in delays_s])
        upstream = SimpleNamespace(loop=loop, now=loop.time, call=call, endpoints=endpoints)
        siblings = Siblings(upstream, lambda: OWN, tuple, loop.create_task)
        stopping = loop.create_task(
            drain_if_replaceable(
                siblings, lambda: clients, lambda s: loop.create_task(drain(s)), MAX_S, loop.time, Mock()
            )
        )
        while not stopping.done():
            virtual_time.clock.advance(0.02)
            await asyncio.sleep(0)
        await stopping
        result.after_s = loop.time() - signaled_at
        return result

    return virtual_time.run(scenario)


@pytest.mark.parametrize(
    "history",
    [
        pytest.param(reports(), id="steady"),
        pytest.param(reports(routing=b"", client_url=""), id="older release"),
        pytest.param(reports(problem="without a certificate for p"), id="reached by another name"),
        pytest.param(reports(-3, -2, **DRAINING, **STOPPED) + reports(0, 1, **NOT_READY) + reports(1), id="just back"),
        pytest.param(reports(end_s=3) + reports(3, 8, **NOT_READY) + reports(8), id="election"),
        pytest.param(reports(end_s=3) + reports(5), id="briefly stalled"),
        pytest.param(reports() + reports(index=1, **STOPPED), id="one of two workers"),
    ],
)
def test_proxy_drains_completely_if_the_other_serves(history):
    result = stop(history)
    assert result.period_s == 25 and result.is_complete


@pytest.mark.parametrize(
    "returns",
    [
        pytest.param(lambda index, _: index % 5, id="a fifth can move"),
        pytest.param(lambda _, elapsed_s: elapsed_s < 6, id="load balancer after three health checks"),
    ],
)
def test_drain_is_completed_if_it_moves_some_clients(returns):
    assert stop(reports(), returns=returns).is_complete


@pytest.mark.parametrize("connections", [1, 40, 1000, 10_000])
def test_proxy_whose_clients_return_serves_them_for_the_trial_and_then_stops(connections):
    result = stop(reports(), connections=connections, returns=lambda *_: True)
    assert 9 < result.after_s < 10.5


def growing(per_s, until_s):
    """Reports of a proxy that gains connections from the signal on."""
    return [(at, fields | {"connections": int(per_s * min(max(at, 0), until_s))}) for at, fields in reports(end_s=90)]


@pytest.mark.parametrize(
    ("history", "earliest_s", "latest_s"),
    [
        pytest.param(growing(100, 20), 20, 26, id="storm"),
        pytest.param(growing(100, 3), 9, 10.5, id="short storm"),
        pytest.param(growing(5, 90), 9, 10.5, id="slow growth"),
        pytest.param(growing(100, 90), MAX_S - 1, MAX_S + 0.5, id="endless storm"),
        pytest.param(growing(100, 90)[:35], 15, 20, id="the other proxy fails"),
    ],
)
def test_proxy_whose_clients_return_serves_them_during_a_storm_at_the_other(history, earliest_s, latest_s):
    assert earliest_s < stop(history, returns=lambda *_: True).after_s < latest_s


def test_small_drain_starts_after_gateways_have_noticed_and_ends_with_its_clients():
    result = stop(reports(), connections=4)
    assert result.started_s >= 1.5 and result.after_s < 2.5


def test_large_drain_ends_within_the_maximum():
    result = stop(reports(end_s=70), connections=5000)
    assert result.is_complete and MAX_S - 1 < result.after_s < MAX_S + 0.5


@pytest.mark.parametrize("delays_s", [(1.5,), (0, 60)])
def test_slow_or_hung_member_does_not_prevent_the_drain(delays_s):
    assert stop(reports(), delays_s=delays_s).is_complete


@pytest.mark.parametrize(
    ("history", "options", "within_s"),
    [
        pytest.param([], {}, 0.5, id="only proxy"),
        pytest.param(reports(), {"connections": 0}, 0.1, id="idle"),
        pytest.param(reports(routing=b"other"), {}, 0.5, id="other tenants"),
        pytest.param(reports(end_s=-15), {}, 0.5, id="long dead"),
        pytest.param(reports(**DRAINING), {}, 0.5, id="draining"),
        pytest.param(reports(end_s=0) + reports(0, **DRAINING), {}, 2, id="signaled together"),
        pytest.param(reports(end_s=0), {}, 4.5, id="just killed or hung"),
        pytest.param(reports(end_s=0), {"delays_s": [1]}, 4.5, id="just killed, distant member"),
        pytest.param(reports(**NOT_READY), {}, 4.5, id="not ready"),
        pytest.param(reports(), {"code": Code.INVALID_ARGUMENT}, 0.5, id="older members"),
        pytest.param(reports(), {"delays_s": [60]}, 4.5, id="unreachable members"),
    ],
)
def test_proxy_stops_without_a_drain_unless_another_is_known_to_serve(history, options, within_s):
    result = stop(history, **options)
    assert result.period_s is None and result.after_s < within_s


@pytest.mark.parametrize(("then", "within_s"), [(reports(3, **DRAINING), 5), (reports(3, 4, **STOPPED), 5), ([], 8)])
def test_drain_ends_early_when_the_other_proxy_drains_stops_or_dies(then, within_s):
    result = stop(reports(end_s=3) + then)
    assert result.period_s and not result.is_complete and result.after_s < within_s


def test_proxy_without_credentials_logs_why_it_does_not_drain():
    drain, logger = Mock(), Mock()
    asyncio.run(drain_if_replaceable(None, lambda: [1], drain, MAX_S, float, logger))
    assert not drain.called and logger.info.call_args.kwargs == {"reason": "no --credentials"}


@pytest.mark.timed
@pytest.mark.full
@pytest.mark.parametrize("flags", [{}, {"workers": "2", "advertise-client-url": "127.0.0.1:1"}])
def test_first_of_two_real_proxies_drains_and_the_last_does_not(tmp_path, flags):
    with Site(tmp_path) as site:
        site.start_cluster()
        site.add_agents()
        agent = site.issue("agent-1")
        proxies = [site.start_proxy(name, flags=flags | {"drain-period": "auto"}) for name in ("first", "last")]
        for proxy in proxies:
            with watching(proxy, agent, b"/config/"):
                assert proxy.stop() == -signal.SIGTERM
        assert [len(proxy.log_records("draining connections")) for proxy in proxies] == [1, 0]
        assert proxies[0].log_records("another proxy serves")[0]["name"] == "last"


def connect(server, context):
    """Returns an open connection on which a request has been served."""
    connection = http.client.HTTPSConnection(server.address, context=context)
    connection.request("GET", "/version")
    assert connection.getresponse().read()
    return connection


def certificate_at(server, context):
    with contextlib.closing(connect(server, context)) as connection:
        return connection.sock.getpeercert(binary_form=True)


@pytest.mark.timed
@pytest.mark.full
@pytest.mark.parametrize("gateway_release", [None, OLDEST_ROLLING])
def test_draining_proxy_serves_clients_without_another_and_gateways_prefer_the_other(tmp_path, gateway_release):
    tree = gateway_release and export_source_tree(gateway_release, tmp_path)
    with Site(tmp_path) as site:
        site.start_cluster()
        first, other = (site.start_proxy(name, flags={"drain-period": "auto"}) for name in ("first", "other"))
        only = Gateway(Kind.KVORUM, tmp_path, [first.address], name="only")
        both = Gateway(Kind.KVORUM, tmp_path, [first.address, other.address], name="both")
        for gateway in (only, both):
            use_source_tree(gateway, tree)
            site.enter_context(gateway)
        tls = site.tls("root")
        context = ssl.create_default_context(cafile=tls.ca)
        context.load_cert_chain(tls.certificate, tls.key)
        of_first, of_other = certificate_at(first, context), certificate_at(other, context)
        for _ in range(400):  # Half of them reach the first proxy, and make its drain last 5 s.
            site.callback(connect(both, context).close)

        os.kill(first.pid, signal.SIGTERM)
        wait_for(lambda: first.log_records("draining connections"))
        assert {certificate_at(both, context) for _ in range(4)} == {of_other}
        assert certificate_at(first, context) == certificate_at(only, context) == of_first
