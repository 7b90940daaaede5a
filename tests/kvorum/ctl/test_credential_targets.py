"""Neither DNS nor a member list may take a password out of TLS."""

import asyncio

import pytest

from kvorum import AsyncClient, Client, Unavailable
from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.base.net.srv import SrvRecord
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session
from kvorum.ctl.v2 import commands as v2_commands
from kvorum.ctl.v2 import session as v2_session

PLAIN = "http://plain.a.test:1"
OWN = "https://own.a.test:1"
FOREIGN = "https://nota.test:1"


def endpoints(monkeypatch, urls, line, environ=None):
    def records(name):
        scheme = "https://" if "-ssl" in name else "http://"
        return [SrvRecord(url.removeprefix(scheme)[:-2] + ".", 1, 0, 0) for url in urls if url.startswith(scheme)]

    monkeypatch.setattr("kvorum.base.net.srv.srv_records", records)
    call = parse_command_line(ROOT, f"--discovery-srv=a.test {line}".split())
    return set(Session(call, environ=environ or {}).endpoints)


@pytest.mark.parametrize(
    ("line", "environ", "expected"),
    [
        ("get k", {}, {PLAIN, OWN, FOREIGN}),
        ("--user=a:b get k", {}, {OWN}),
        ("get k", {"ETCDCTL_USER": "a:b"}, {OWN}),
        ("--keyspace=s --keyspace-user=a:b get k", {}, {OWN}),
        ("--auth-jwt-token=t get k", {}, {OWN}),
        ("--insecure-transport=false get k", {}, {OWN}),
        ("user add a:b", {}, {OWN}),
        ("--cacert=ca get k", {}, {OWN, FOREIGN}),
        ("--user=a:b --insecure-discovery get k", {}, {PLAIN, OWN, FOREIGN}),
        ("--user=a:b get k", {"ETCDCTL_INSECURE_DISCOVERY": "true"}, {PLAIN, OWN, FOREIGN}),
    ],
)
def test_srv_records_must_be_verifiable_if_there_is_something_to_protect(monkeypatch, line, environ, expected):
    assert endpoints(monkeypatch, [PLAIN, OWN, FOREIGN], line, environ) == expected


def test_login_without_a_verifiable_record_goes_only_to_explicit_endpoints(monkeypatch):
    with pytest.raises(CommandFailed, match="no endpoint that can be verified"):
        endpoints(monkeypatch, [PLAIN], "--user=a:b get k")
    assert endpoints(monkeypatch, [PLAIN], "--user=a:b --endpoints=b:1 get k") == {"b:1"}


def test_client_with_tls_sends_no_token_to_a_plain_url():
    with Client("https://127.0.0.1:1", token="t") as client, pytest.raises(Unavailable, match="has no TLS"):
        client.status("http://127.0.0.1:1")


def test_async_client_with_tls_sends_no_password_to_a_plain_url():
    async def call():
        client = AsyncClient("https://127.0.0.1:1", user="a", password="b")
        try:
            await client.status("http://127.0.0.1:1")
        finally:
            await client.close()

    with pytest.raises(Unavailable, match="has no TLS"):
        asyncio.run(call())


@pytest.mark.parametrize(
    ("login", "advertised", "expected"),
    [("", [PLAIN], [PLAIN]), ("-u a:b", [PLAIN], [OWN]), ("-u a:b", [PLAIN, FOREIGN], [FOREIGN])],
)
def test_v2_member_list_does_not_turn_tls_off_for_a_login(monkeypatch, login, advertised, expected):
    monkeypatch.setattr(v2_session, "list_members", lambda _client: [v2_session.Member("1", "m", [], advertised)])
    call = parse_command_line(v2_commands.ROOT, f"--endpoints={OWN} {login} ls".split())
    assert [endpoint.url for endpoint in v2_session.Session(call).client.endpoints] == expected


def test_login_over_https_cannot_be_reused_for_plain_endpoints():
    call = parse_command_line(ROOT, f"--endpoints={OWN} --user=a:b get k".split())
    with pytest.raises(ValueError, match="the endpoints are http"):
        Client(**Session(call, environ={}).client_kwargs | {"endpoints": [PLAIN]})
