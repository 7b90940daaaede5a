"""A proxy's --agent-ca-file admits agents of the default keyspace, and no other identity."""

import json
import ssl

import pytest
from cryptography import x509

from kvorum.base.protocol import methods
from kvorum.base.wire.tls import UnusableFile, client_context
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.settings.tls import certificate_files, listen_context, upstream_context
from tests.identities.agent_site import AgentSite
from tests.identities.site import OK, grpc_call, grpc_channel, http_call
from tests.kvorum.base.wire.tls.matrix import IS_CA, handshake, sign
from tests.proxy.command_line import config_of, start, started_configs
from tests.waiting import wait_for

__all__ = ["started_configs"]  # fixtures


@pytest.fixture
def site(tmp_path):
    with AgentSite(tmp_path) as site:
        site.replace_ca()
        site.issue("proxy0", "--proxy --host 127.0.0.1 --host localhost")
        yield site


@pytest.fixture
def config(site, started_configs):
    flags = site.flags | {"credentials": site.directory / "proxy0"}
    return config_of(started_configs, *(f"--{name}={value}" for name, value in flags.items()))


def dialer(tls, version="TLS1.3"):
    return client_context(ca=tls.ca, certificate=tls.certificate, key=tls.key, versions=(version, version))


@pytest.mark.slow
@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
@pytest.mark.parametrize(
    ("name", "uris", "text"),
    [
        ("root", [], "lacks the prefix"),
        ("Agent-1", [], "lacks the prefix"),
        (x509.Name.from_rfc4514_string("O=agent-1"), [], "lacks the prefix"),
        (x509.Name.from_rfc4514_string("CN=root,CN=agent-1"), [], "lacks the prefix"),
        ("agent-1", ["spiffe://a/b", "urn:kvorum:proxy:p"], "no urn:kvorum: URI"),
        ("agent-1", ["urn:kvorum:tenant:shop:1"], "no urn:kvorum: URI"),
    ],
)
def test_other_name_or_mark_is_rejected(site, config, version, name, uris, text):
    with pytest.raises(ssl.SSLError, match=text):
        handshake(listen_context(config.listen_tls), dialer(site.agent(name, uris=uris), version))


@pytest.mark.slow
def test_anchor_key_decides_also_in_a_resumed_session(site, config):
    listener = listen_context(config.listen_tls)
    namesake = sign(site.ca, site.secret.client_cas[0].certificate.subject, IS_CA, x509.SubjectKeyIdentifier(b"1"))
    for tls, is_agent in (
        (site.issue("agent-1"), False),
        (site.tls("root"), False),
        (site.agent("agent-1", uris=["spiffe://a/b"]), True),
        (site.agent("agent-1", x509.AuthorityKeyIdentifier(b"1", None, None), chain=[namesake]), True),
    ):
        context = dialer(tls, "TLS1.2")
        first, client = handshake(listener, context)
        resumed, _ = handshake(listener, context, session=client.session)
        assert resumed.session_reused and first.is_from_agent_ca == resumed.is_from_agent_ca == is_agent


def test_ca_is_monitored_and_verifies_no_member(site, config):
    assert (str(site.ca_file), "") in certificate_files(config)
    assert upstream_context(config.upstream_tls).cert_store_stats()["x509_ca"] == 1


def test_file_without_a_separate_ca_is_rejected(site, config):
    own = site.secret.client_cas[0]
    for pair in (own, site.secret.tenant_cas[0], sign(own, "below", IS_CA), sign(site.ca, "leaf")):
        site.ca_file.write_text(pair.certificate_pem)
        with pytest.raises(UnusableFile, match=r"agent-ca\.pem"):
            listen_context(config.listen_tls)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--agent-ca-file=a --agent-name-prefix=a", "needs --credentials"),
        ("{} --agent-ca-file=a", "needs --agent-name-prefix"),
        ("{} --agent-name-prefix=a", "needs --agent-ca-file"),
        ("{} --agent-ca-file=", "must not be empty"),
        ("{} --agent-ca-file=a --agent-name-prefix=ro", "must not match root"),
        ("{} --agent-ca-file=a --agent-name-prefix=a*", 'no "*"'),
    ],
)
def test_incomplete_flags_are_rejected(site, started_configs, capsys, flags, text):
    assert start(*flags.format(f"--credentials={site.directory}/proxy0").split()) == 1
    assert text in capsys.readouterr().err


def put(channel, name):
    return grpc_call(channel, methods.PUT, rpc.PutRequest(key=f"/agents/{name}/a".encode()))[0]


def put_once(address, tls, name="agent-1"):
    with grpc_channel(address, tls) as channel:
        return put(channel, name)


@pytest.mark.smoke
@pytest.mark.live
def test_agent_is_its_user_only_at_the_proxy_and_never_a_tenant(site):
    site.start_cluster()
    site.add_agents()
    site.ctl("keyspace create shop --common-name=agent-shop --authority=localhost")
    address, agent = site.start_proxy(flags=site.flags).address, site.agent("agent-1")
    assert put_once(address, agent) == put_once(address, site.issue("app", "--tenant=shop")) == OK
    assert put_once(address, agent, "agent-2").code == Code.PERMISSION_DENIED
    assert put_once(site.members[0].address, agent).code == Code.UNAVAILABLE
    for selection in ((address, site.agent("agent-shop")), (address.replace("127.0.0.1", "localhost"), agent)):
        assert "cannot select a tenant" in put_once(*selection).message
        assert http_call(*selection, "/v3/kv/range", {"key": "YQ=="})[0] == 403

    with grpc_channel(address, site.agent("agent-2")) as channel:
        assert put(channel, "agent-2") == OK
        site.ctl("keyspace create bank --common-name=agent-2")
        wait_for(lambda: "cannot select a tenant" in put(channel, "agent-2").message)

    site.replace_ca()
    assert put_once(address, agent).code == Code.UNAVAILABLE and put_once(address, site.agent("agent-1")) == OK

    file = site.directory / "tenants.yaml"
    file.write_text(json.dumps({"tenants": [{"name": "a", "namespace": "/a/", "users": ["agent-1"]}]}))
    other = site.start_proxy("proxy1", flags=site.flags | {"namespaces-file": str(file)})
    assert "cannot select a tenant" in put_once(other.address, site.agent("agent-1")).message
