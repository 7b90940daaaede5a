"""The keys of the configuration file, and what becomes of one that is none (behaviour S8, S9).

A key that nobody knows is ignored with a warning, unless it would decide who may connect or which cluster is formed:
then the member does not start, since it would be open, or found a cluster of its own, where its operator thinks
otherwise. Which keys those are is told by their words, the section's name included, or by a spelling that is nearly
that of such a setting. One that is switched off or left empty asks for nothing.
"""

import difflib
import re
from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias

from kvorum.node.flags.legacy import OLDER
from kvorum.node.flags.table import FLAGS

Keys: TypeAlias = "Mapping[str, str | Keys]"
"""By key in small letters: the name of its setting in the table, or the keys of the section that it is."""

_CLIENT: Final = {
    "cert-file": "cert-file",
    "key-file": "key-file",
    "client-cert-file": "client-cert-file",
    "client-key-file": "client-key-file",
    "client-cert-auth": "client-cert-auth",
    "trusted-ca-file": "trusted-ca-file",
    "auto-tls": "auto-tls",
    "allowed-cn": "client-cert-allowed-cn",
    "allowed-hostname": "client-cert-allowed-hostname",
    "skip-client-san-verification": "client-skip-client-san-verification",
    # Not in the reference's file:
    "client-cert-allowed-hostname": "client-cert-allowed-hostname",
    "client-crl-file": "client-crl-file",
}
_PEER: Final = {
    "cert-file": "peer-cert-file",
    "key-file": "peer-key-file",
    "client-cert-file": "peer-client-cert-file",
    "client-key-file": "peer-client-key-file",
    "client-cert-auth": "peer-client-cert-auth",
    "trusted-ca-file": "peer-trusted-ca-file",
    "auto-tls": "peer-auto-tls",
    "allowed-cn": "peer-cert-allowed-cn",
    "allowed-hostname": "peer-cert-allowed-hostname",
    "skip-client-san-verification": "peer-skip-client-san-verification",
    # Not in the reference's file:
    "cert-allowed-cn": "peer-cert-allowed-cn",
    "cert-allowed-hostname": "peer-cert-allowed-hostname",
    "crl-file": "peer-crl-file",
}
_DISCOVERY: Final[Keys] = {
    "token": "discovery-token",
    "client": {
        "endpoints": "discovery-endpoints",
        "dial-timeout": "discovery-dial-timeout",
        "request-timeout": "discovery-request-timeout",
        "keepalive-time": "discovery-keepalive-time",
        "keepalive-timeout": "discovery-keepalive-timeout",
        "secure": {
            "cert": "discovery-cert",
            "key": "discovery-key",
            "cacert": "discovery-cacert",
            "insecure-transport": "discovery-insecure-transport",
            "insecure-skip-tls-verify": "discovery-insecure-skip-tls-verify",
        },
        "auth": {"username": "discovery-user", "password": "discovery-password"},
    },
}
_IN_SECTIONS: Final = {
    flag: f"{section}.{key}"
    for section, keys in (("client-transport-security", _CLIENT), ("peer-transport-security", _PEER))
    for key, flag in reversed(keys.items())  # where a flag has two keys, the reference's comes first
}
_ELSEWHERE: Final = frozenset((*_IN_SECTIONS, "config-file", "version"))
"""Flags that are no keys at the top of the file."""

KEYS: Final[Keys] = {
    **{name: name for name in (*FLAGS, *OLDER) if name not in _ELSEWHERE},
    "client-transport-security": _CLIENT,
    "peer-transport-security": _PEER,
    "discovery-config": _DISCOVERY,
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}

_DECIDING: Final = re.compile(
    r"\b(auth|ca|certs?|certificates?|ciphers?|cluster|cors|crl|discovery|insecure|password|san|secure|security|ssl|tls"
    r"|token|trusted|urls?|verify|verification|whitelist)\b"
)
_NEARLY: Final = 0.85
"""Likeness of two spellings from which on one is taken for the other: a letter or two of most names."""


def decides(key: str) -> bool:
    """Whether a key, with its sections as `section.key`, says who may connect or which cluster is formed."""
    return _DECIDING.search(key.casefold().replace("_", "-")) is not None


def meant(key: str) -> str:
    """The key that an unknown one stands for: the flag of that name, or of that kind what it is nearly spelt as, in its
    own section if possible; "" if there is none."""
    if key.casefold() in _IN_SECTIONS:
        return _IN_SECTIONS[key.casefold()]
    section, _, name = key.rpartition(".")
    places = sorted(filter(decides, _places(KEYS)), key=lambda place: place.rpartition(".")[0] != section.casefold())
    known: dict[str, str] = {}
    for place in places:
        known.setdefault(_letters(place.rpartition(".")[2]), place)
    near = difflib.get_close_matches(_letters(name), known, n=1, cutoff=_NEARLY)
    return known[near[0]] if near else ""


def _letters(key: str) -> str:
    return re.sub(r"[^a-z0-9]", "", key.casefold())


def _places(keys: Keys, place: str = "") -> Iterator[str]:
    """Every key with the sections that it lies in; sections too."""
    for key, known in keys.items():
        yield place + key
        if isinstance(known, Mapping):
            yield from _places(known, f"{place}{key}.")
