"""The keys of a member's configuration file, and the handling of unknown keys (S8, S9).

An unknown key is ignored with a warning unless it may affect access control or bootstrap. Then startup fails, because
the member could be left unprotected or form its own cluster. Such keys are recognized by the words in their name and
section, or by similarity to such a setting. False or empty values are harmless.
"""

import difflib
import re
from collections.abc import Iterator, Mapping
from typing import Final

from kvorum.node.flags.legacy import LEGACY_FLAGS
from kvorum.node.flags.table import FLAGS

type Keys = Mapping[str, str | Keys]
"""Lower-case key -> its setting name, or the keys of a nested section."""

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
    # kvorum extensions:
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
    # kvorum extensions:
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
IN_SECTIONS: Final = {
    flag: f"{section}.{key}"
    for section, keys in (("client-transport-security", _CLIENT), ("peer-transport-security", _PEER))
    for key, flag in reversed(keys.items())  # if a flag has two keys, etcd's comes first
}
_NOT_TOP_LEVEL: Final = frozenset((*IN_SECTIONS, "config-file", "version"))

KEYS: Final[Keys] = {
    **{name: name for name in (*FLAGS, *LEGACY_FLAGS) if name not in _NOT_TOP_LEVEL},
    "client-transport-security": _CLIENT,
    "peer-transport-security": _PEER,
    "discovery-config": _DISCOVERY,
    "socket-options": {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
}

_SENSITIVE_WORDS: Final = re.compile(
    r"\b(auth|ca|certs?|certificates?|ciphers?|cluster|cors|crl|discovery|insecure|join|password|san|secret|secure"
    r"|security|ssl|tls|token|trusted|urls?|verify|verification|whitelist)\b"
)
_TYPO_SIMILARITY: Final = 0.85
"""Similarity threshold for a typo: one or two letters in most names."""


def is_sensitive_key(key: str) -> bool:
    return _SENSITIVE_WORDS.search(key.casefold().replace("_", "-")) is not None


def suggest_key(key: str) -> str:
    """Suggests a key for an unknown one: that of the flag with this name, or a similar access control or bootstrap key,
    preferably in the same section; "" if there is none."""
    if key.casefold() in IN_SECTIONS:
        return IN_SECTIONS[key.casefold()]
    section, _, name = key.rpartition(".")
    paths = sorted(
        filter(is_sensitive_key, _key_paths(KEYS)), key=lambda path: path.rpartition(".")[0] != section.casefold()
    )
    known: dict[str, str] = {}
    for path in paths:
        known.setdefault(_normalize(path.rpartition(".")[2]), path)
    matches = difflib.get_close_matches(_normalize(name), known, n=1, cutoff=_TYPO_SIMILARITY)
    return known[matches[0]] if matches else ""


def _normalize(key: str) -> str:
    return re.sub(r"[^a-z0-9]", "", key.casefold())


def _key_paths(keys: Keys, prefix: str = "") -> Iterator[str]:
    for key, entry in keys.items():
        yield prefix + key
        if isinstance(entry, Mapping):
            yield from _key_paths(entry, f"{prefix}{key}.")
