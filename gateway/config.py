"""Parses and validates the gateway's listen address and endpoints (GW4, GW5)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.base.net.urls import quote, split_host_port
from kvorum.base.runtime.exit import PermanentFailure, StartFailed
from kvorum.gateway.balance import Endpoint

DEFAULT_RETRY_DELAY_S: Final = 300.0
"""Used if --retry-delay is 0 or less."""

Lookup = Callable[[str], Sequence[str]]
"""Resolves a host to its addresses. Raises OSError."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig:
    """The flags of `gateway start`. `has_explicit_endpoints` means that --endpoints was set explicitly."""

    listen_addr: str
    endpoints: tuple[str, ...]
    has_explicit_endpoints: bool
    discovery_srv: str
    discovery_srv_name: str
    insecure_discovery: bool
    trusted_ca_file: str
    retry_delay_s: float
    standby_endpoints: tuple[str, ...] = ()
    cacert: str = ""
    cert: str = ""
    key: str = ""
    metrics_addr: str = ""


class ListenAddress(NamedTuple):
    address: str
    port: int


def parse_endpoints(texts: Sequence[str]) -> tuple[Endpoint, ...]:
    """Parse --endpoints, each `host:port` or a URL. Raises StartFailed."""
    return tuple(_parse_endpoint(text) for text in texts)


def parse_standby_endpoints(config: GatewayConfig) -> tuple[Endpoint, ...]:
    """Parse --standby-endpoints and check the flags that go with it. Raises StartFailed."""
    standby = parse_endpoints(config.standby_endpoints)
    if not standby:
        if config.cacert or config.cert or config.key:
            raise PermanentFailure(
                "--cacert, --cert and --key are for readiness probes, which require --standby-endpoints"
            )
        return ()
    if config.discovery_srv or not config.endpoints:
        raise PermanentFailure("--standby-endpoints requires --endpoints, and cannot be combined with --discovery-srv")
    if bool(config.cert) != bool(config.key):
        raise PermanentFailure("--cert and --key must be given together")
    for endpoint in parse_endpoints(config.endpoints):
        if endpoint in standby:
            raise PermanentFailure(f"{endpoint} is in both --endpoints and --standby-endpoints")
    return standby


def _parse_endpoint(text: str) -> Endpoint:
    stripped = text.removeprefix("http://").removeprefix("https://").removesuffix("/")
    parts = split_host_port(stripped)
    if parts is None or not parts[0] or not _is_port(parts[1]) or int(parts[1]) == 0:
        raise PermanentFailure(f"error parsing endpoint {quote(stripped)}")
    return Endpoint(parts[0], int(parts[1]))


def resolve_listen_addr(text: str, lookup: Lookup) -> ListenAddress:
    """Raises StartFailed."""
    parts = split_host_port(text)
    if parts is None:
        raise PermanentFailure(f"failed to validate listen address: {text}")
    host, port = parts
    try:
        addresses = lookup(host) if host else ()
    except OSError:
        addresses = ()
    if not addresses:
        raise StartFailed(f"failed to resolve listen host: {host}")
    if not _is_port(port):
        raise PermanentFailure(f"listen tcp: address {port}: invalid port")
    return ListenAddress(next((address for address in addresses if ":" not in address), addresses[0]), int(port))


def resolve_metrics_addr(text: str, lookup: Lookup) -> ListenAddress:
    """Reads `[http://][host]:port`. Raises StartFailed."""
    address = text.removeprefix("http://").removesuffix("/")
    if "/" in address or split_host_port(address) is None:
        raise PermanentFailure(f"invalid --metrics-addr {quote(text)}: use host:port or http://host:port")
    return resolve_listen_addr(f"[::]{address}" if address.startswith(":") else address, lookup)


def is_own_address(listen: ListenAddress, is_local: Callable[[str], bool], address: str, port: int) -> bool:
    """Whether the gateway would connect to itself. `is_local` matters if it listens on a wildcard address."""
    is_wildcard = listen.address in ("0.0.0.0", "::")
    return port == listen.port and (address == listen.address or (is_wildcard and is_local(address)))


def check_endpoints(
    endpoints: Sequence[Endpoint],
    addresses_by_host: Mapping[str, Sequence[str]],
    listen_addr: str,
    is_own: Callable[[str, int], bool],
) -> None:
    """Check that some endpoint has an address, and that none is the gateway itself. Raises StartFailed."""
    if not endpoints:
        raise StartFailed("no endpoints found")
    if not any(addresses_by_host.values()):
        raise StartFailed(f"failed to resolve endpoint host: {endpoints[0].host}")
    for endpoint in endpoints:
        for address in addresses_by_host.get(endpoint.host, ()):
            if is_own(address, endpoint.port):
                raise PermanentFailure(
                    f"SRV or endpoint ({endpoint.host}:{endpoint.port}->{address}:{endpoint.port}) "
                    f"should not resolve to the gateway listen addr ({listen_addr})"
                )


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65535
