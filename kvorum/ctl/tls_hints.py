"""Names the flags that a connection error calls for, and warns of a certificate that will cause one."""

import re
import sys
from collections.abc import Sequence
from functools import cache
from typing import Final

from kvorum.ctl.settings import Tls

_CLOSED: Final = ("connection closed by the server", "closed connection without", "connection reset", "broken pipe")
"""A TLS listener just closes a plain-text connection."""

_clusters: Final[dict[str, tuple[Sequence[str], Tls | None]]] = {}
"""The command's endpoints and TLS settings, by the prefix of their flags. An error shows neither scheme nor files."""


def register_cluster(endpoints: Sequence[str], tls: Tls | None, prefix: str = "") -> None:
    _clusters[prefix] = endpoints, tls


def _prefix_of(error: str) -> str:
    """That of the cluster whose address the error has."""
    for prefix, (endpoints, _) in sorted(_clusters.items()):
        if any(re.search(re.escape(url.rpartition("://")[2].strip("/ ")) + r"\b", error) for url in endpoints):
            return prefix
    return ""


def tls_hint(error: str, prefix: str = "", flags: Sequence[str] = ("cacert", "cert", "key")) -> str:
    """Empty for other errors. `prefix` is that of the cluster's flags, such as "to-"."""
    prefix = prefix or _prefix_of(error)
    endpoints, tls = _clusters.get(prefix, ((), None))
    ca, cert, key = (f"--{prefix}{flag}" for flag in flags)
    error = error.lower()
    identity = f"{cert} and {key}"
    if "certificate is not valid for" in error:
        return ""  # the error has the remedy
    if " alert " in error:  # with TLS 1.3 it arrives after the handshake, and so without advice
        from kvorum.base.wire.tls.causes import advice_for  # it loads ssl

        if (advice := advice_for(error)) and advice.lower() not in error:
            return f"The server rejected {cert}: {advice}."
    if "certificate verify failed" in error:
        return f"Check {ca}, and that the member's certificate names this endpoint."
    if "certificate required" in error:
        return f"The member requires a client certificate (mTLS): pass {identity}."
    if "unknown service etcdserverpb." in error:
        return "This may be a member's peer port: use its client port."
    without_tls = f"use http:// in the endpoint, and omit {ca}, {identity}"
    if "does not use tls" in error or "wrong version number" in error:
        return f"The server does not use TLS: {without_tls}."
    if not any(text in error for text in (*_CLOSED, "eof occurred", "unexpected eof")):
        return ""
    schemes = {url.strip().partition("://")[0] for url in endpoints}
    if tls and "http" in schemes:
        return "The endpoint has http://, which disables TLS, so the certificates were not used: use https://."
    if tls or schemes & {"https", "unixs"}:
        return f"The server may be stopping, or reject the certificate: see its log. If it has no TLS, {without_tls}."
    scheme = "replace http:// with https://, " if "http" in schemes else ""
    return f"If the member uses TLS, {scheme}pass {ca}, and for mTLS also {identity}."


def warn_of_registered_certificates() -> None:
    """Diagnoses the certificates of all the command's clusters. Each warning appears once."""
    for _, tls in _clusters.values():
        if tls is not None:
            warn_of_certificate(tls.ca, tls.certificate, tls.key)


@cache  # a command may create several clients
def warn_of_certificate(ca: str, certificate: str, key: str) -> None:
    from kvorum.base.wire.tls.causes import CLIENT  # they load ssl
    from kvorum.base.wire.tls.checks import known_problem

    if problem := known_problem(CLIENT, certificate, key, ca):
        sys.stderr.write(f"Warning: kvorum's servers reject {certificate}: {problem}\n")
