"""Finds addresses and certificates that belong to another machine, as after copying a command from there."""

from collections.abc import Collection, Iterator
from pathlib import Path
from urllib.parse import urlsplit

from cryptography import x509

from kvorum.base.net.urls import ip_text, parse_url
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.wire.tls.pem import load_leaf
from kvorum.install import ports
from kvorum.install.interfaces import Mistake, Values
from kvorum.install.layout import PROXY
from kvorum.node.config import Config
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.credentials import Credential


def member_mistakes(config: Config, flags: Values, log: Log, *, is_running: bool) -> list[Mistake]:
    _warn_of_client_certificate(config, flags, log)
    return [*_foreign_address(config, flags, log, is_running=is_running), *_foreign_peer_certificate(config, flags)]


def _foreign_address(config: Config, flags: Values, log: Log, *, is_running: bool) -> Iterator[Mistake]:
    """A member with a host name listens on all addresses, so it would start with any name.

    Behind NAT, its own name leads to no local address either. So it takes more evidence: the member is listed under
    another name, or some other server has the address.
    """
    peer_url = config.initial_advertise_peer_urls[0]
    if not (config.join and "address" in flags) or "listen-peer-urls" in flags or peer_url.is_unix:
        return
    host, port = peer_url.address[0], int(peer_url.address[1])
    if ip_text(host) or ports.is_this_machine(host):
        return
    listed = [url for url in map(parse_url, config.join.peer_urls) if not url.is_unix]
    is_listed_otherwise = any(ports.is_this_machine(url.address[0]) for url in listed)
    text = f"--address: {host} is not a name of this machine"
    if is_listed_otherwise or (not is_running and ports.accepts_connections(host, port)):
        hint = "Give this member's own address. If NAT leads here from that name, also give --listen-peer-urls."
        yield Mistake(("address",), text, hint)
    else:
        log.warn(f"{text}, so the other members reach it only through NAT")


def _warn_of_client_certificate(config: Config, flags: Values, log: Log) -> None:
    """Warns if it lacks the advertised host. That is no mistake, because clients may use another name."""
    if "cert-file" in flags and config.client_tls:
        for url in config.advertise_client_urls:
            if url.is_secure and not url.is_unix and not _is_valid_for(config.client_tls.cert_file, url.address[0]):
                log.warn(f"--cert-file is not valid for the advertised host {url.address[0]}")


def _foreign_peer_certificate(config: Config, flags: Values) -> Iterator[Mistake]:
    hosts = [url.address[0] for url in config.initial_advertise_peer_urls if url.is_secure and not url.is_unix]
    has_peers = len(config.join.peer_urls if config.join else config.initial_cluster) > 1
    if "peer-cert-file" not in flags or not (hosts and has_peers):
        return
    if not any(_is_valid_for(config.peer_tls.cert_file, host) for host in hosts):
        text = f"--peer-cert-file is not valid for {hosts[0]}, so the other members would reject it"
        yield Mistake(("peer-cert-file", "address", "initial-advertise-peer-urls"), text, "Give this member's own.")


def proxy_mistakes(config: ProxyConfig, set_flags: Collection[str]) -> list[Mistake]:
    has_address = "address" in set_flags or "advertise-client-url" in set_flags
    if config.listen_tls is None or config.auto_tls or not has_address:
        return []
    host = urlsplit(f"//{config.advertise_client_url.rpartition('://')[2]}").hostname
    if not host or _is_valid_for(config.listen_tls.cert_file, host):
        return []
    flag = "cert-file" if "cert-file" in set_flags else "credentials"
    flags = ["address", "advertise-client-url"]
    if flag == "cert-file" or not _installed_credentials_lack(host):
        flags.append(flag)
    return [
        Mistake(
            tuple(flags),
            f"--{flag} is not valid for {host}, so this proxy's clients would reject it",
            f"Give it a certificate for {host}. If clients use another name, set that in --advertise-client-url.",
        )
    ]


def _installed_credentials_lack(host: str) -> bool:
    """Whether the proxy has got by without this host so far, as behind gateways. A renewal is then no new mistake."""
    installed = Path(PROXY.files_dir, "credentials", "proxy.pem")
    try:
        return not _is_valid_for(str(installed), host)
    except OSError, ValueError:  # It has none, or damaged ones.
        return False


def _is_valid_for(cert_file: str, host: str) -> bool:
    certificate = load_leaf(Path(cert_file).read_bytes())
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return False
    hosts = (*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress)))
    return Credential("", 0, hosts).names(host)
