"""Builds and validates the settings of the v2 API's discovery and proxy mode (S43, S45)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from kvorum.base.net.urls import quote
from kvorum.node.config import ListenerTls, PeerTls, ProxyMode, V2Discovery, V2Proxy
from kvorum.node.flags import checks
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.startup_log import DeferredLog, warning
from kvorum.node.flags.table import FLAGS

if TYPE_CHECKING:
    from kvorum.node.flags.build import FlagValues

DELETING_STAGES: Final = ("write-only-drop-data", "gone")


def check_v2(values: FlagValues) -> None:
    """Raises CheckFailed."""
    for name in ("proxy", "discovery-fallback", "v2-deprecation"):  # the file's values are not checked yet
        if values.text(name) not in FLAGS[name].choices:
            choices = ", ".join(FLAGS[name].choices)
            raise CheckFailed(f"invalid value {quote(values.text(name))} for {name}: expected one of {choices}")
    stage = values.text("v2-deprecation")
    if values.switch("enable-v2") and stage != "not-yet":
        raise CheckFailed(f"--enable-v2 and --v2-deprecation={stage} are mutually exclusive")
    if checks.may_be_proxy(values.explicit) and not values.number("proxy-refresh-interval"):
        raise CheckFailed("--proxy-refresh-interval must be >0 (set to 0ms)")


def v2_warnings(values: FlagValues) -> list[DeferredLog]:
    stage = values.text("v2-deprecation")
    if stage not in DELETING_STAGES:
        return []
    return [warning("--v2-deprecation does not delete v2 data in kvorum", stage=stage)]


def v2_discovery(values: FlagValues) -> V2Discovery | None:
    """Raises CheckFailed."""
    url, proxy = values.text("discovery"), values.text("discovery-proxy")
    if not url:
        return None
    _check_url("discovery", url, ("http", "https"))
    if proxy:
        proxy = proxy if "://" in proxy else f"http://{proxy}"
        _check_url("discovery-proxy", proxy, ("http",))
    cert_file, key_file = values.text("discovery-cert"), values.text("discovery-key")
    checks.check_discovery((), (cert_file, key_file), ("", ""))
    return V2Discovery(
        url=url,
        proxy_url=proxy,
        falls_back_to_proxy=values.text("discovery-fallback") == "proxy",
        request_timeout_s=values.positive_s("discovery-request-timeout"),
        insecure_skip_tls_verify=values.switch("discovery-insecure-skip-tls-verify"),
        cert_file=cert_file,
        key_file=key_file,
        ca_file=values.text("discovery-cacert"),
    )


def _check_url(flag: str, text: str, schemes: tuple[str, ...]) -> None:
    """The error omits the URL, which may contain a password or a token."""
    from urllib.parse import urlsplit

    try:
        url = urlsplit(text)
        is_valid = url.scheme in schemes and bool((url.hostname or "").encode("idna")) and url.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not all("!" <= char <= "~" and char not in "?#" for char in text):
        form = f"{'|'.join(schemes)}://[USER:PASSWORD@]HOST[:PORT]" + ("/PATH" if flag == "discovery" else "")
        raise CheckFailed(f"--{flag} must have the form {form}, with special characters percent-encoded")


def v2_proxy(values: FlagValues, clients: ListenerTls, peers: PeerTls, auto_tls: bool) -> V2Proxy:
    """Raises StartFailed."""

    def timeout_s(name: str) -> float | None:
        return values.number(name) / 1000 or None

    return V2Proxy(
        mode=ProxyMode(values.text("proxy")),
        failure_wait_s=values.number("proxy-failure-wait") / 1000,
        refresh_interval_s=values.number("proxy-refresh-interval") / 1000,
        dial_timeout_s=timeout_s("proxy-dial-timeout"),
        write_timeout_s=timeout_s("proxy-write-timeout"),
        read_timeout_s=timeout_s("proxy-read-timeout"),
        tls=_upstream_tls(values, clients, peers, auto_tls),
        as_cert_user=values.switch("proxy-as-cert-user"),
    )


def _upstream_tls(values: FlagValues, clients: ListenerTls, peers: PeerTls, auto_tls: bool) -> PeerTls | None:
    cert_file, key_file = values.text("client-cert-file"), values.text("client-key-file")
    if checks.may_be_proxy(values.explicit):
        checks.check_client_files(cert_file, key_file)
    if not (cert_file and key_file) and not auto_tls:
        cert_file, key_file = clients.cert_file, clients.key_file
    if not (cert_file and key_file):
        cert_file = key_file = ""
    if not (cert_file or auto_tls or (clients.trusted_ca_file and not peers.cert_file)):
        return None
    return replace(
        peers,
        client_cert_file=cert_file,
        client_key_file=key_file,
        trusted_ca_file=clients.trusted_ca_file,
        crl_file=clients.crl_file,
        auto=auto_tls and not clients.trusted_ca_file,
    )
