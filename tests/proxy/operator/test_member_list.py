"""A client that follows a proxy's member list keeps its failover and its tenant."""

import asyncio
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest

from kvorum.base.protocol.methods import MEMBER_LIST
from kvorum.pb.clients_pb2 import ServerProcess
from kvorum.pb.rpc_pb2 import Member, MemberListRequest, MemberListResponse
from kvorum.proxy.operator.member_list import MemberList
from kvorum.proxy.operator.siblings import LACKS_HOST, Siblings
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Gateway, Proxy
from tests import virtual_time
from tests.identities.site import Site, grpc_call, grpc_channel
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import wait_for

Q = Member(name="q", clientURLs=["q:1"])
OTHERS = SimpleNamespace(members=[Q], aliases={"alias:1"}, member_with_alias={"alias-of-q:1": Q}.get)


def listed(authority, *, is_explicit=False, registry=None, is_http=False, tenants=()):
    config = SimpleNamespace(listen_tls=None, client_url="p:1", has_explicit_url=is_explicit, listen_addr=":1")
    config.keeps_bare_addresses = is_explicit
    members = MemberList(config, "p", registry, OTHERS).members(
        authority, lambda address: address.partition(":")[0] in tenants, is_http=is_http
    )
    assert all(member.name for member in members), "clients skip a member without a name"
    return [url for member in members for url in member.clientURLs]


@pytest.mark.parametrize("is_http", [False, True])
@pytest.mark.parametrize(
    ("authority", "options", "expected"),
    [
        *((authority, {}, ["p:1", "q:1"]) for authority in ("p:1", "P:1", "q:1", "", "#initially=[p:1;q:1]")),
        *((authority, {}, [authority]) for authority in ("gateway:1", "p:2", "[::1]:1")),
        ("alias:1", {}, ["alias:1", "q:1"]),
        ("alias-of-q:1", {}, ["p:1", "alias-of-q:1"]),
        ("p:1", {"tenants": ["p"]}, ["p:1"]),
        ("alias:1", {"tenants": ["alias"]}, ["alias:1"]),
        ("gateway:1", {"is_explicit": True}, ["p:1"]),
        ("gateway:1", {"is_explicit": True, "registry": OTHERS}, ["q:1"]),
        ("shop:1", {"is_explicit": True, "tenants": ["shop"]}, ["shop:1"]),
        ("shop:1", {"is_explicit": True, "tenants": ["shop"], "registry": OTHERS}, ["shop:1"]),
        ("gateway:1", {"is_explicit": True, "tenants": ["p"]}, ["gateway:1"]),
    ],
)
def test_list_depends_on_the_dialed_address_and_its_tenant(authority, options, expected, is_http):
    scheme = "" if options.get("is_explicit") and not is_http else "http://"
    assert listed(authority, is_http=is_http, **options) == [scheme + address for address in expected]


def test_grpc_authority_without_a_port_is_not_the_only_endpoint_unless_it_selects_the_tenant():
    assert listed("q") == ["http://p:1", "http://q:1"]
    assert listed("name") == ["http://name:1", "http://p:1", "http://q:1"]
    assert listed("shop", tenants=["shop"]) == ["http://shop:1"]
    assert listed("name", is_http=True) == ["http://name"]


@pytest.mark.parametrize(("timeout_s", "wait_s"), [(None, 0.5), (5, 0.5), (0.5, 0.25)])
def test_client_waits_for_a_hung_member_for_at_most_half_of_its_timeout(timeout_s, wait_s):
    async def scenario():
        loop, reply = asyncio.get_running_loop(), Mock()
        upstream = Mock(loop=loop, now=loop.time, endpoints=SimpleNamespace(all=[]))
        own = SimpleNamespace(client_url="127.0.0.1:1")
        Siblings(upstream, lambda: own, tuple, loop.create_task).when_current(reply, timeout_s)
        counts = []
        for step_s in (0, wait_s - 0.05, 0.05, 1):
            virtual_time.clock.advance(step_s)
            await asyncio.sleep(0.01)
            counts.append(reply.call_count)
        return counts

    assert virtual_time.run(scenario) == [0, 0, 1, 1]


def urls_on(channel):
    with channel:
        response = MemberListResponse.FromString(grpc_call(channel, MEMBER_LIST, MemberListRequest())[1])
    return {url for member in response.members for url in member.clientURLs}


def grpc_channel_with_authority(address, tls, authority):
    credentials = grpc.ssl_channel_credentials(
        *(Path(path).read_bytes() for path in (tls.ca, tls.key, tls.certificate))
    )
    return grpc.secure_channel(address, credentials, [("grpc.default_authority", authority)])


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"address": "{}"}, "http://{}"),
        ({"address": "{}", "resolver-prefix": "proxies", "resolver-ttl": "60"}, "http://{}"),
        ({}, "http://{}"),
        ({"advertise-client-url": "{}"}, "{}"),
    ],
)
def test_list_has_urls_unless_etcds_flag_gives_a_bare_address(tmp_path, flags, expected):
    with start_in_process() as member:
        proxy = Proxy(Kind.KVORUM, tmp_path, [member.address])
        proxy.required_flags = lambda: {name: value.format(proxy.address) for name, value in flags.items()}
        with proxy:
            assert urls_on(grpc.insecure_channel(proxy.address)) == {expected.format(proxy.address)}


def test_client_behind_a_tls_terminator_keeps_its_scheme():
    config = SimpleNamespace(
        listen_tls=None, client_url="p:1", has_explicit_url=False, keeps_bare_addresses=False, listen_addr=":1"
    )
    (member,) = MemberList(config, "p", None, None).members("balancer:443", bool, is_http=False, scheme="https")
    assert member.clientURLs == ["https://balancer:443"]


def test_proxy_without_a_certificate_for_its_address_is_listed_by_its_name():
    siblings = Siblings(None, lambda: ServerProcess(client_url="https://own:1"), tuple, None)
    other = ServerProcess(client_url="https://10.0.0.21:1", problem=f"{LACKS_HOST} 10.0.0.21", aliases=["proxy1:1"])
    siblings._reports["other"] = 0, other
    assert [member.clientURLs for member in siblings.members] == [["proxy1:1"]]


@pytest.mark.slow
def test_tenant_by_authority_is_not_sent_to_the_default_tenant(tmp_path):
    tenants = "tenants: [{name: a, namespace: a/, authorities: [localhost]}, {name: b, namespace: b/, default: true}]"
    (path := tmp_path / "tenants.yaml").write_text(tenants)
    with (
        start_in_process() as member,
        start_in_process_proxy([member.address], {"namespaces-file": str(path)}) as proxy,
    ):
        for address in (proxy.address, proxy.address.replace("127.0.0.1", "localhost")):
            assert urls_on(grpc.insecure_channel(address)) == {address}


@pytest.mark.live
@pytest.mark.full
def test_proxies_at_different_members_list_each_other_also_while_one_is_stopped(tmp_path):
    with Site(tmp_path) as site:
        members = site.start_cluster(size=3, flags={"front-workers": "2"}).members
        site.add_agents()
        for name in ("proxy0", "proxy1"):
            site.issue(name, "--proxy --host 127.0.0.1,localhost")
        unsynced = {"endpoints-auto-sync-interval": "0"}  # as in the first seconds after a start
        first, second = (site.start_proxy(f"proxy{index}", [members[index]], unsynced) for index in range(2))
        site.start_proxy("other-keys", flags={"namespace": "other/"})
        gateway = site.enter_context(Gateway(Kind.KVORUM, tmp_path, [first.address, second.address]))
        agent, both = site.issue("agent-1"), {f"https://{first.address}", f"https://{second.address}"}
        wait_for(lambda: all(urls_on(grpc_channel(proxy.address, agent)) == both for proxy in (first, second)))
        assert urls_on(grpc_channel(gateway.address, agent)) == {f"https://{gateway.address}"}
        alias = first.address.replace("127.0.0.1", "localhost")
        wait_for(lambda: urls_on(grpc_channel(alias, agent)) == {f"https://{alias}", f"https://{second.address}"})
        # An older Go client sends its first endpoint as the authority to the other proxy too.
        older = partial(grpc_channel_with_authority, second.address, agent, alias)
        wait_for(lambda: urls_on(older()) == {f"https://{alias}", f"https://{second.address}"})
        second.stop()
        first.restart()
        wait_for(lambda: urls_on(grpc_channel(first.address, agent)) == both)
