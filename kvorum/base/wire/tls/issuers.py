"""Finds the connections whose CA a listener no longer trusts, or that a rotation is about to drop.

A CA is checked only in the handshake, so such a client works until its next connection.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from kvorum.base.protocol.rotation import rotation_stage, secret_ca_id, version_of
from kvorum.base.wire.tls.der import Fields, elements, read_fields

_COMMON_NAME: Final = bytes.fromhex("550403")


class Issuers(NamedTuple):
    """The CAs above a client's certificate. Clients of one CA have equal values."""

    keys: frozenset[bytes]
    """The public keys of the verified chain. A CA that is replaced often keeps its name."""
    parent: bytes
    """The name of the chain's next CA, if it has ended at an intermediate one."""
    secret_ca: str
    """See `secret_ca_id`."""


class TrustedCas:
    """The CAs of a listener, as DER. `own_certificate` is the one that it presents, or empty."""

    def __init__(self, cas: Iterable[bytes], own_certificate: bytes) -> None:
        self._cas = list(map(read_fields, cas))
        self._keys = {ca.public_key for ca in self._cas}
        self._names = {ca.subject for ca in self._cas}
        signer = secret_ca_of(own_certificate) if own_certificate else ""
        others = sorted({_secret_ca(name) for name in self._names} - {"", signer})
        self.secret_cas = [signer, *others] if signer else []
        """The IDs of a cluster secret's CAs, if one has issued the listener's certificate. That one comes first."""

    def trusts(self, issuers: Issuers) -> bool:
        return not self._keys.isdisjoint(issuers.keys) or issuers.parent in self._names

    def will_drop(self, issuers: Issuers) -> bool:
        """Whether the last stage of the current rotation drops this CA."""
        return rotation_stage(self.secret_cas) > 0 and issuers.secret_ca == min(self.secret_cas, key=version_of)

    def issuers_by_name(self, certificate: bytes) -> Issuers | None:
        """For a resumed session, which retains no chain. None unless exactly one of these CAs has the issuer's name."""
        name = read_fields(certificate).issuer
        matches = [ca for ca in self._cas if ca.subject == name]
        return _issuers(matches) if len(matches) == 1 else None


def secret_ca_of(certificate: bytes) -> str:
    """The ID of the cluster secret's CA that has issued this DER certificate, or "". Raises ValueError."""
    return _secret_ca(read_fields(certificate).issuer)


@lru_cache(maxsize=64)
def read_issuers(chain: tuple[bytes, ...]) -> Issuers:
    """Takes the CAs of a verified chain as DER, with the trust anchor last. Raises ValueError."""
    return _issuers(list(map(read_fields, chain)))


def _issuers(chain: Sequence[Fields]) -> Issuers:
    anchor = chain[-1]
    parent = b"" if anchor.issuer == anchor.subject else anchor.issuer
    return Issuers(frozenset(ca.public_key for ca in chain), parent, _secret_ca(anchor.subject))


def _secret_ca(name: bytes) -> str:
    for _, attributes in elements(name):
        for _, attribute in elements(attributes):
            (_, oid), (_, value) = elements(attribute)
            if oid == _COMMON_NAME:
                return secret_ca_id(value.decode(errors="replace"))
    return ""
