"""Expands --join, --address, --cluster-secret and --peer-secret into the settings of etcd that they stand for."""

from collections.abc import Mapping, Sequence
from typing import Final

from kvorum.base.net.urls import Url, ip_text, parse_host_port, parse_url, quote
from kvorum.node.config import PeerSecret
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.startup_log import DeferredLog, warning

Flags = Mapping[str, object]

CLIENT_PORT: Final = 2379
CORRUPT_CHECK_NS: Final = 3600 * 1_000_000_000
"""The default of --corrupt-check-time. A check reads every member's whole store."""


_BOOTSTRAP_FLAGS: Final = (
    *("initial-cluster", "initial-cluster-state", "initial-cluster-token"),
    *("discovery-srv", "discovery-endpoints", "discovery-token", "discovery"),
)
"""A cluster that adopts --join may still have these in its settings."""

PEER_FILE_FLAGS: Final = (
    *("peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-auto-tls"),
    *("peer-client-cert-file", "peer-client-key-file"),
)
_TLS_FILE_FLAGS: Final = ("cert-file", "key-file", "trusted-ca-file", "auto-tls", *PEER_FILE_FLAGS, "peer-secret")

_URL_FLAGS: Final = ("listen-client-urls", "advertise-client-urls", "listen-peer-urls", "initial-advertise-peer-urls")


def with_address(flags: Flags) -> tuple[dict[str, object], list[DeferredLog]]:
    """The flags with the defaults that --join and --address supply, and the messages to log. Raises CheckFailed."""
    if not flags.get("join"):
        for name in filter(flags.get, ("cluster-secret", "peer-secret")):
            raise CheckFailed(f"--{name} requires --join")  # ignoring it would leave the member unprotected
        if flags.get("address"):  # applying it would rename the member, and so change its default data directory
            raise CheckFailed(
                "--address requires --join, which may list only this member; without it, set --listen-client-urls, "
                "--advertise-client-urls and the peer URLs"
            )
        return dict(flags), []
    if flags.get("proxy", "off") != "off":
        raise CheckFailed("--join is for members: a v2 proxy finds them with --initial-cluster")
    log_records = [
        warning("flag is ignored with --join", flag=f"--{name}") for name in _BOOTSTRAP_FLAGS if name in flags
    ]
    result = {name: value for name, value in flags.items() if name not in _BOOTSTRAP_FLAGS}
    result.setdefault("corrupt-check-time", CORRUPT_CHECK_NS)
    address = str(flags.get("address", "")).strip()
    if not address:
        if not flags.get("initial-advertise-peer-urls"):
            raise CheckFailed("--join requires --address, or --initial-advertise-peer-urls and the other URLs")
        return result, log_records
    host, port = _parse_address("--address", address)
    if ip_text(host) in ("0.0.0.0", "::"):
        raise CheckFailed(f"--address {quote(address)} must be an address at which others reach this member")
    listen_host = host if host == "localhost" or ip_text(host) else "0.0.0.0"
    has_secret = bool(flags.get("cluster-secret"))
    has_client_tls = has_secret or bool(flags.get("cert-file") or flags.get("auto-tls"))
    has_peer_tls = has_secret or any(map(flags.get, ("peer-cert-file", "peer-auto-tls", "peer-secret")))
    defaults = {
        "name": address,
        "listen-client-urls": (_url(listen_host, port, has_client_tls),),
        "advertise-client-urls": (_url(host, port, has_client_tls),),
        "listen-peer-urls": (_url(listen_host, port + 1, has_peer_tls),),
        "initial-advertise-peer-urls": (_url(host, port + 1, has_peer_tls),),
    }
    return result | {name: value for name, value in defaults.items() if not result.get(name)}, log_records


def with_secret_files(flags: Flags, data_dir: str) -> Flags:
    """The flags with the TLS settings of --cluster-secret or --peer-secret, if one is set. Raises CheckFailed."""
    directory = f"{data_dir}/fixtures/secret"
    if not flags.get("cluster-secret"):
        return _with_peer_files(flags, directory) if flags.get("peer-secret") else flags
    for name in _TLS_FILE_FLAGS:
        if flags.get(name):
            raise CheckFailed(f"--cluster-secret supplies all certificates, so it cannot be combined with --{name}")
    for name in (*_URL_FLAGS, "listen-client-http-urls"):
        urls = flags.get(name, ())
        assert isinstance(urls, tuple), name
        if not all(url.is_secure for url in urls) or (not urls and name in _URL_FLAGS):
            raise CheckFailed(f"--cluster-secret requires TLS, so --{name} needs https URLs; --address supplies them")
    return {
        **flags,
        # A certificate shares its file with its key, so that a renewal replaces both at once.
        **dict.fromkeys(("cert-file", "key-file"), f"{directory}/client.pem"),
        **dict.fromkeys(("peer-cert-file", "peer-key-file"), f"{directory}/peer.pem"),
        "trusted-ca-file": f"{directory}/client-ca.pem",
        "peer-trusted-ca-file": f"{directory}/peer-ca.pem",
        "client-cert-auth": True,
        "peer-client-cert-auth": True,
        # Every holder of a peer certificate can issue one for any address, so this check would only break NAT.
        "peer-skip-client-san-verification": True,
    }


def _with_peer_files(flags: Flags, directory: str) -> Flags:
    """Raises CheckFailed."""
    for name in ("listen-peer-urls", "initial-advertise-peer-urls"):
        urls = flags.get(name, ())
        assert isinstance(urls, tuple), name
        if not (urls and all(url.is_secure for url in urls)):
            raise CheckFailed(f"--peer-secret requires TLS, so --{name} needs https URLs")
    if flags.get("peer-auto-tls"):
        raise CheckFailed("--peer-secret verifies peers, so it cannot be combined with --peer-auto-tls")
    has_previous_ca = bool(flags.get("peer-trusted-ca-file"))
    result = {**flags, "peer-trusted-ca-file": f"{directory}/peer-ca.pem", "peer-client-cert-auth": True}
    own_files = [name for name in PEER_FILE_FLAGS if flags.get(name) and name != "peer-trusted-ca-file"]
    missing = [f"--{name}" for name in ("peer-cert-file", "peer-trusted-ca-file") if not flags.get(name)]
    if own_files and missing:
        raise CheckFailed(
            f"beside --peer-secret, --{own_files[0]} requires {' and '.join(missing)}; "
            "remove the certificates and keys first, and the CA file last"
        )
    if not own_files:
        result |= dict.fromkeys(("peer-cert-file", "peer-key-file"), f"{directory}/peer.pem")
    if not has_previous_ca:
        result["peer-skip-client-san-verification"] = True  # as with --cluster-secret
    return result


def peer_secret_of(flags: Flags) -> PeerSecret | None:
    """Reads the flags from before `with_secret_files`."""
    if not flags.get("peer-secret"):
        return None
    previous_ca_file = str(flags.get("peer-trusted-ca-file", ""))
    return PeerSecret(str(flags["peer-secret"]), previous_ca_file, not flags.get("peer-cert-file"))


def listed_peer_urls(entries: Sequence[str], is_secure: bool) -> tuple[str, ...]:
    """The sorted peer URLs of the entries of --join. An entry may also be a peer URL. Raises CheckFailed."""
    urls = set()
    for entry in filter(None, map(str.strip, entries)):
        if "://" in entry:
            try:
                urls.add(str(parse_url(entry)))
            except ValueError as error:
                raise CheckFailed(f"--join: {error}") from None
        else:
            host, port = _parse_address("--join", entry)
            urls.add(str(_url(host, port + 1, is_secure)))
    if not urls:
        raise CheckFailed("--join lists no address")
    return tuple(sorted(urls))


def _parse_address(flag: str, text: str) -> tuple[str, int]:
    """The host and client port of `HOST` or `HOST:CLIENT_PORT`. Raises CheckFailed."""
    try:
        return parse_host_port(text, CLIENT_PORT)
    except ValueError:
        raise CheckFailed(
            f"{flag}: {quote(text)} is not HOST or HOST:CLIENT_PORT, with a port from 1 to 65534"
        ) from None


def _url(host: str, port: int, is_secure: bool) -> Url:
    return Url("https" if is_secure else "http", f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
