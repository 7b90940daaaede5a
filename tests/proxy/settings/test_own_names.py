"""A proxy recognizes its host names, also where its machine resolves them to a loopback address."""

import asyncio
import socket
from types import SimpleNamespace

import pytest

from kvorum.base.net.urls import ip_text
from kvorum.proxy.operator.siblings import Siblings
from kvorum.proxy.settings import own_names
from tests.proxy.command_line import config_of, started_configs

__all__ = ["started_configs"]  # fixtures

HOSTS = {
    "localhost": "127.0.0.1",
    "gateway": "127.0.0.1",
    "debian": "127.0.1.1",
    "debian.example.org": "127.0.1.1",
    "cloud.example.org": "127.0.0.1",
    "in-dns": "10.0.0.20",
    "balancer": "10.0.0.99",
}
UNDER_WILDCARD = {
    "debian.ex.test": "127.0.1.1",
    "cloud.ex.test": "10.0.0.20",
    "in-dns.ex.test": "10.0.0.20",
    "gateway.ex.test": "127.0.0.1",
    "balancer.ex.test": "10.0.0.99",
    "debian.balanced.test": "10.0.0.99",
}
REVERSE = {"127.0.1.1": ("debian.lan", ["debian"]), "10.0.0.20": ("in-dns.ex.test", ["balancer.ex.test"])}
CERTIFICATE = (*HOSTS, "127.0.0.1", "10.0.0.20", "unknown", "*.example.org")
DIRECT = {"debian", "debian.example.org", "cloud.example.org", "in-dns", "10.0.0.20"}


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    """It has the address 10.0.0.20, and the host name `cloud`."""

    def getaddrinfo(host, *_arguments, **_options):
        address = ip_text(host) or (HOSTS | UNDER_WILDCARD).get(host)
        if not address:
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0))]

    def gethostbyaddr(address):
        if address not in REVERSE:
            raise socket.herror
        return *REVERSE[address], [address]

    monkeypatch.setattr(socket, "gethostbyaddr", gethostbyaddr)
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(socket, "gethostname", lambda: "cloud")
    monkeypatch.setattr(own_names, "_is_interface_address", lambda address: address == "10.0.0.20")


def aliases_of(own_host, certificate):
    async def find():
        own = SimpleNamespace(client_url=f"https://{own_host}:1")
        siblings = Siblings(None, lambda: own, lambda: certificate, asyncio.create_task)
        await siblings.look_up_aliases()
        return siblings.aliases

    return asyncio.run(find())


@pytest.mark.parametrize("own_host", ["10.0.0.20", "in-dns", "debian", "cloud.example.org"])
def test_aliases_are_the_machines_names_but_not_those_of_a_gateway_or_balancer(own_host):
    assert aliases_of(own_host, CERTIFICATE) == {f"{name}:1" for name in DIRECT}


@pytest.mark.parametrize("own_host", ["10.0.0.20", "in-dns"])
def test_wildcard_covers_the_machines_names_but_not_those_of_a_gateway_or_balancer(own_host):
    aliases = aliases_of(own_host, ("*.EX.test", "*.balanced.test"))
    assert aliases == {"debian.ex.test:1", "cloud.ex.test:1", "in-dns.ex.test:1"}


@pytest.mark.parametrize("name", CERTIFICATE[:-1])
def test_only_the_machines_loopback_names_need_a_wildcard_listener(started_configs, name):
    mtls = ("--cert-file=c", "--key-file=k", "--trusted-ca-file=ca")
    config = config_of(started_configs, f"--address={name}", *mtls)
    listen_host = "0.0.0.0" if name in DIRECT - {"in-dns", "10.0.0.20"} else name
    assert (config.listen_addr, config.client_url) == (f"{listen_host}:23790", f"{name}:23790")


def test_proxy_that_admits_any_client_gets_no_wildcard_listener(started_configs):
    assert config_of(started_configs, "--address=debian").listen_addr == "debian:23790"
