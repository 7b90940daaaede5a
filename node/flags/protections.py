"""Finds the protections that a member's settings request, but that would not take effect (S35)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.base.net.urls import Url, ip_text
from kvorum.node.flags.checks import CheckFailed

if TYPE_CHECKING:
    from kvorum.node.flags.build import FlagValues


class TlsFlags(NamedTuple):
    """The names of one port's TLS settings."""

    cert: str
    key: str
    auto_tls: str
    cert_auth: str
    ca: str
    crl: str
    allowed_names: tuple[str, str]

    @property
    def encryption(self) -> tuple[str, ...]:
        return (self.cert, self.key, self.auto_tls)

    @property
    def verification(self) -> tuple[str, ...]:
        return (self.cert_auth, self.ca, self.crl, *self.allowed_names)


CLIENT: Final = TlsFlags(
    cert="cert-file",
    key="key-file",
    auto_tls="auto-tls",
    cert_auth="client-cert-auth",
    ca="trusted-ca-file",
    crl="client-crl-file",
    allowed_names=("client-cert-allowed-cn", "client-cert-allowed-hostname"),
)
PEER: Final = TlsFlags(
    cert="peer-cert-file",
    key="peer-key-file",
    auto_tls="peer-auto-tls",
    cert_auth="peer-client-cert-auth",
    ca="peer-trusted-ca-file",
    crl="peer-crl-file",
    allowed_names=("peer-cert-allowed-cn", "peer-cert-allowed-hostname"),
)

_CLIENT_URLS: Final = ("listen-client-urls", "listen-client-http-urls")
_SAMPLE_SUITES: Final = ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384")
"""Those of etcd's sample configuration file, which has no TLS. A file that was derived from it requests none."""


class Unmet(NamedTuple):
    """A setting that would not protect as it says."""

    name: str
    reason: str
    remedy: str
    trusts_host_cas: bool = False
    """Whether etcd enforces it with the host's CAs. etcd ignores the others."""


def check_protections(values: FlagValues) -> None:
    """Raises CheckFailed for the first protection that would not take effect."""
    for unmet in unmet_protections(values):
        raise CheckFailed(f"--{unmet.name} {unmet.reason}: {unmet.remedy}, or remove the setting")


def unmet_protections(values: FlagValues) -> Iterator[Unmet]:
    yield from _client_port(values)
    yield from _peer_port(values)
    yield from _tls_restrictions(values)
    yield from _discovery(values)
    if _is_v2_proxy(values) and values.switch("enable-auth"):
        yield Unmet("enable-auth", "has no effect in a v2 proxy", "set it on the members")


def _client_port(values: FlagValues) -> Iterator[Unmet]:
    has_client_tls = _has_tls(values, *_CLIENT_URLS)
    has_metrics_tls = _has_tls(values, "listen-metrics-urls")
    names = [*CLIENT.verification, *CLIENT.encryption]
    if has_client_tls:
        names = []
    elif has_metrics_tls:  # The others protect that listener.
        names = [CLIENT.cert_auth]
    elif _is_v2_proxy(values):  # The others concern its connections to the members.
        names = [CLIENT.cert_auth, *CLIENT.allowed_names]
    remedy = "give --listen-client-urls an https URL"
    for name in _requested(values, names):
        yield Unmet(name, "has no effect, because no client listener has TLS", remedy)
    yield from _without_ca(values, CLIENT, has_tls=has_client_tls or has_metrics_tls)


def _peer_port(values: FlagValues) -> Iterator[Unmet]:
    has_tls = _has_tls(values, "listen-peer-urls")
    if not has_tls and not is_local(values.urls("listen-peer-urls")):
        # The other settings also concern outgoing connections.
        names = [PEER.cert_auth] if _may_dial_tls(values) else [*PEER.verification, *PEER.encryption]
        remedy = "give --listen-peer-urls an https URL"
        for name in _requested(values, names):
            yield Unmet(name, "has no effect, because no peer listener has TLS", remedy)
    if uses_auto_tls(values, PEER):
        reason = "has no effect, because the certificates of --peer-auto-tls cannot be verified"
        for name in _requested(values, PEER.verification):
            yield Unmet(name, reason, "use --cluster-secret or certificates from a CA")
    else:
        yield from _without_ca(values, PEER, has_tls=has_tls)


def _without_ca(values: FlagValues, port: TlsFlags, *, has_tls: bool) -> Iterator[Unmet]:
    """Any public CA could issue a certificate with an allowed name, or for the user root."""
    if values.text(port.ca):
        return
    trusts_host_cas = has_tls and values.switch(port.cert_auth) and not uses_auto_tls(values, port)
    remedy = "name your CA's file, or the host's bundle to trust all of its CAs"
    for name in _requested(values, port.verification):
        yield Unmet(name, f"requires --{port.ca}", remedy, trusts_host_cas)


def _tls_restrictions(values: FlagValues) -> Iterator[Unmet]:
    """Restrictions suggest that traffic is encrypted, which matters once other machines can connect."""
    listeners = (*_CLIENT_URLS, "listen-peer-urls", "listen-metrics-urls")
    if _has_tls(values, *listeners) or _may_dial_tls(values) or _is_v2_proxy(values):
        return
    if all(is_local(values.urls(name)) for name in listeners):
        return
    names = [] if tuple(values.texts("cipher-suites")) == _SAMPLE_SUITES else _requested(values, ["cipher-suites"])
    if values.text("tls-min-version") == "TLS1.3":
        names.append("tls-min-version")
    for name in names:
        yield Unmet(name, "has no effect, because no listener has TLS", "use https URLs")


def _discovery(values: FlagValues) -> Iterator[Unmet]:
    urls = [url for url in (values.text("discovery"), *values.texts("discovery-endpoints")) if url]
    if urls and all(url.lower().startswith("http://") for url in urls):
        for name in _requested(values, ("discovery-cacert", "discovery-cert")):
            yield Unmet(name, "has no effect, because the discovery service's URL is http", "use an https URL")


def uses_auto_tls(values: FlagValues, port: TlsFlags) -> bool:
    return values.switch(port.auto_tls) and not values.text(port.cert)


def _requested(values: FlagValues, names: Sequence[str]) -> list[str]:
    return [name for name in names if values.explicit.get(name)]


def _is_v2_proxy(values: FlagValues) -> bool:
    return values.text("proxy") != "off"


def _has_tls(values: FlagValues, *url_flags: str) -> bool:
    return any(url.is_secure for name in url_flags for url in values.urls(name))


def _may_dial_tls(values: FlagValues) -> bool:
    """Whether a member may have a peer with a TLS URL, as while a cluster changes to TLS."""
    listed = ",".join((values.text("initial-cluster"), *values.texts("join")))
    return "https://" in listed or "unixs://" in listed or _has_tls(values, "initial-advertise-peer-urls")


def is_local(urls: Sequence[Url]) -> bool:
    """Whether only this machine can reach these listeners."""
    return all(url.is_unix or _is_loopback(url.address[0]) for url in urls)


def _is_loopback(host: str) -> bool:
    address = ip_text(host)
    return host == "localhost" or (address is not None and ip_address(address).is_loopback)
