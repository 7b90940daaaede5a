"""Parsing and validation of the endpoints and the listen address (behaviour GW4, GW5)."""

import re
from collections.abc import Sequence
from functools import partial

import pytest

from kvorum.base.runtime.exit import StartFailed
from kvorum.gateway.balance import Endpoint
from kvorum.gateway.config import ListenAddress, check_endpoints, is_own_address, parse_endpoints, resolve_listen_addr
from kvorum.gateway.process import SPARE_FDS, capacity_for, is_local_address

HOSTS = {
    "127.0.0.1": ["127.0.0.1"],
    "0.0.0.0": ["0.0.0.0"],
    "::": ["::"],
    "here": ["::1", "127.0.0.1"],
    "there": ["192.0.2.1", "192.0.2.2"],
}


def lookup(host: str) -> Sequence[str]:
    if host not in HOSTS:
        raise OSError(0, "no such host")
    return HOSTS[host]


def is_local(address: str) -> bool:
    return address in ("127.0.0.1", "::1")


class TestEndpoints:
    def test_url_schemes_are_stripped(self) -> None:
        assert parse_endpoints(["http://a:1", "https://b:2/", "c:3", "[::1]:4"]) == (
            Endpoint("a", 1),
            Endpoint("b", 2),
            Endpoint("c", 3),
            Endpoint("::1", 4),
        )

    @pytest.mark.parametrize(
        "text", ["h", "a:b:1", "a:", "a:x", "a:0", "a:65536", ":1", "a:+1", "unix://a.sock", "[::1]"]
    )
    def test_endpoint_without_valid_host_and_port_is_rejected(self, text: str) -> None:
        with pytest.raises(StartFailed, match=f'^error parsing endpoint "{re.escape(text)}"$'):
            parse_endpoints(["ok:1", text])


class TestListenAddr:
    @pytest.mark.parametrize(
        ("text", "expected"),
        [
            ("127.0.0.1:23790", ListenAddress("127.0.0.1", 23790)),
            ("here:0", ListenAddress("127.0.0.1", 0)),
            ("[::]:1", ListenAddress("::", 1)),
        ],
    )
    def test_listen_address_resolves_preferring_ipv4(self, text: str, expected: ListenAddress) -> None:
        assert resolve_listen_addr(text, lookup) == expected

    @pytest.mark.parametrize(
        ("text", "error"),
        [
            ("x", "failed to validate listen address: x"),
            (":23790", "failed to resolve listen host: "),
            ("nowhere:1", "failed to resolve listen host: nowhere"),
            ("127.0.0.1:65536", "listen tcp: address 65536: invalid port"),
            ("127.0.0.1:", "listen tcp: address : invalid port"),
        ],
    )
    def test_invalid_listen_address_fails_startup(self, text: str, error: str) -> None:
        with pytest.raises(StartFailed, match=f"^{re.escape(error)}$"):
            resolve_listen_addr(text, lookup)


class TestChecks:
    def check(self, endpoints: Sequence[Endpoint], listen_addr: str) -> None:
        addresses = {
            endpoint.host: [] if endpoint.host == "nowhere" else lookup(endpoint.host) for endpoint in endpoints
        }
        is_own = partial(is_own_address, resolve_listen_addr(listen_addr, lookup), is_local)
        check_endpoints(endpoints, addresses, listen_addr, is_own)

    @pytest.mark.parametrize("listen_addr", ["127.0.0.1:2379", "here:2379", "0.0.0.0:2379", "[::]:2379"])
    def test_endpoint_resolving_to_listen_address_fails_startup(self, listen_addr: str) -> None:
        with pytest.raises(StartFailed) as failed:
            self.check([Endpoint("there", 2379), Endpoint("127.0.0.1", 2379)], listen_addr)
        assert str(failed.value) == (
            "SRV or endpoint (127.0.0.1:2379->127.0.0.1:2379) "
            f"should not resolve to the gateway listen addr ({listen_addr})"
        )

    def test_startup_fails_only_if_no_endpoint_resolves(self) -> None:
        self.check([Endpoint("there", 1), Endpoint("here", 2), Endpoint("nowhere", 1)], "127.0.0.1:1")
        with pytest.raises(StartFailed, match=r"^failed to resolve endpoint host: nowhere$"):
            self.check([Endpoint("nowhere", 1)], "127.0.0.1:2")

    def test_empty_endpoint_list_fails_startup(self) -> None:
        with pytest.raises(StartFailed, match=r"^no endpoints found$"):
            self.check([], "127.0.0.1:2")

    def test_address_is_local_if_it_can_be_bound(self) -> None:
        assert is_local_address("127.0.0.1")
        assert not is_local_address("192.0.2.1")


@pytest.mark.parametrize("fds_max", [16, 64, 100, 1024, 20_000, 1 << 20])
def test_connection_and_pipe_limits_fit_the_fd_limit(fds_max: int) -> None:
    limits = capacity_for(fds_max)
    assert limits.connections >= 1
    assert 0 <= limits.pipes <= 64
    if fds_max >= 64:
        assert 2 * limits.connections + 2 * limits.pipes + SPARE_FDS <= fds_max
