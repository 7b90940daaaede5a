"""Once a proxy knows that authentication is enabled, anonymous clients get nothing from its cache."""

import json
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.cache import range_cache
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.shared import open_shared
from tests.calls import Api
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.proxy.cache.cached_proxy import Proxy, range_reply, range_request
from tests.servers import start_in_process_proxy
from tests.waiting import wait_for

OK = errors.Status(0, "")


def respond(path, status, reply=b""):
    def send(proxy):
        proxy.transport.call(path, b"", lambda *_: None)
        proxy.upstream.calls.pop()[2](*status, reply)

    return send


def end_watch(proxy):
    proxy.transport.open(methods.WATCH, Mock()).on_end(*errors.AUTH_NOW_ENABLED, {})


def reject_watch(proxy):
    rejection = rpc.WatchResponse(canceled=True, cancel_reason=f"rpc error: desc = {errors.USER_EMPTY.message}")
    proxy.transport.open(methods.WATCH, Mock()).on_message(rejection.SerializeToString())


SIGNS = {
    "auth enable": respond(methods.AUTH_ENABLE, OK, range_reply(5)),
    "auth enable without a response": respond(methods.AUTH_ENABLE, errors.TIMEOUT),
    "login": respond(methods.AUTHENTICATE, OK, range_reply(5)),
    "wrong password": respond(methods.AUTHENTICATE, errors.AUTH_FAILED),
    "auth status": respond(methods.AUTH_STATUS, OK, rpc.AuthStatusResponse(enabled=True).SerializeToString()),
    "denied put": respond(methods.PUT, errors.USER_EMPTY),
    "denied lease": respond(methods.LEASE_GRANT, errors.USER_EMPTY),
    "ended watch": end_watch,
    "denied watch": reject_watch,
}


@pytest.mark.parametrize("sign", SIGNS)
def test_sign_empties_the_cache_and_keeps_out_a_response_in_flight(sign):
    proxy = Proxy()
    cached, in_flight = proxy.cache_key(b"cached"), range_request(b"late", serializable=True)
    proxy.read(in_flight)
    SIGNS[sign](proxy)
    proxy.upstream.respond(range_reply(5, b"late"))
    assert not proxy.is_cached(cached) and not proxy.is_cached(in_flight)
    assert not proxy.invalidator.is_public, "key leasing would serve reads"
    proxy.connection.responses.clear()
    proxy.cache_key(b"after auth disable")
    assert proxy.invalidator.is_public


@pytest.mark.parametrize(
    "call",
    [
        respond(methods.AUTH_STATUS, OK, rpc.AuthStatusResponse(authRevision=3).SerializeToString()),
        respond(methods.AUTHENTICATE, errors.AUTH_NOT_ENABLED),
        respond(methods.LEASE_GRANT, errors.NO_LEADER),
    ],
)
def test_other_outcomes_keep_the_cache(call):
    proxy = Proxy()
    cached = proxy.cache_key(b"cached")
    call(proxy)
    assert proxy.is_cached(cached) and proxy.invalidator.is_public


def test_sign_reaches_the_other_workers(tmp_path):
    first, second = (RangeCache(shared=open_shared(tmp_path / "seen", index, 2)) for index in range(2))
    first.on_auth_required()
    assert first.auth_signs == second.auth_signs == 1


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("flags", [{}, {"experimental-leasing-prefix": "leasing/"}])
def test_proxy_learns_of_auth_enable_from_its_own_probes(in_process_member, monkeypatch, flags):
    monkeypatch.setattr(range_cache, "MAX_AGE_S", 3600.0)
    read = rpc.RangeRequest(key=b"secret", serializable=True)
    for line in ("put secret v", "user add root --no-password"):
        ctl(in_process_member, line)
    with start_in_process_proxy([in_process_member.address], flags) as proxy, Api(proxy.address) as api:
        assert api(read).count == api(read).count == 1
        assert ctl(in_process_member, "auth enable").status == 0
        wait_for(lambda: api.status(read) == errors.USER_EMPTY)


@pytest.mark.live
@pytest.mark.slow
def test_auth_enable_in_a_named_keyspace_does_not_wait_for_the_usual_expiry(in_process_member, monkeypatch, tmp_path):
    monkeypatch.setattr(range_cache, "MAX_AGE_S", 3600.0)
    read = rpc.RangeRequest(key=b"secret", serializable=True)
    create_keyspace(in_process_member, "shop")
    for line in ("put secret v", "user add root --no-password"):
        ctl(in_process_member, f"--keyspace=shop {line}")
    path = tmp_path / "tenants.yaml"
    path.write_text(json.dumps({"tenants": [{"name": "shop", "keyspace": "shop", "authorities": ["127.0.0.1"]}]}))
    flags = {"namespaces-file": str(path)}
    with start_in_process_proxy([in_process_member.address], flags) as proxy, Api(proxy.address) as api:
        assert api(read).count == api(read).count == 1
        assert ctl(in_process_member, "--keyspace=shop auth enable").status == 0
        wait_for(lambda: api.status(read) == errors.USER_EMPTY)
