"""Maps the IANA names of TLS cipher suites, which the flags take, to OpenSSL's names."""

from collections.abc import Sequence
from typing import Final

from kvorum.base.net.urls import quote

_OPENSSL_NAMES: Final = {
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256": "ECDHE-ECDSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305": "ECDHE-ECDSA-CHACHA20-POLY1305",
}

_TLS13_SUITES: Final = frozenset(("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"))


def min_tls_version(names: Sequence[str], min_version: str, max_version: str) -> str:
    """Returns the lowest version that these suites and flags allow. Raises ValueError if they allow none.

    OpenSSL needs some TLS 1.2 suite, so a list without one has to disable that version.
    """
    if not names or not _TLS13_SUITES.issuperset(names):
        return min_version or "TLS1.2"
    if max_version == "TLS1.2":
        raise ValueError("the cipher suites are all for TLS1.3, which --tls-max-version disables")
    return "TLS1.3"


def openssl_ciphers(names: Sequence[str]) -> tuple[str, ...]:
    """OpenSSL's names for TLS 1.2 cipher suites. TLS 1.3 suites are always enabled and are omitted.

    Raises ValueError for an unknown name.
    """
    for name in names:
        if name not in _OPENSSL_NAMES and name not in _TLS13_SUITES:
            raise ValueError(f"unexpected TLS cipher suite {quote(name)}")
    return tuple(_OPENSSL_NAMES[name] for name in names if name in _OPENSSL_NAMES)
