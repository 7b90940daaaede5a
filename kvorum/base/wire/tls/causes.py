"""Explains why OpenSSL rejects a certificate, above all one that Go and so etcd accept. It decides no handshake."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvorum.base.wire.tls.der import Fields, elements
from kvorum.base.wire.tls.pem import load_x509

_KEY_USAGE: Final = "551d0f"
_EXTENDED_KEY_USAGE: Final = "551d25"
_NS_CERT_TYPE: Final = "6086480186f8420101"
_SUBJECT_KEY_ID: Final = "551d0e"
_AUTHORITY_KEY_ID: Final = "551d23"
_NAME_CONSTRAINTS: Final = "551d1e"
_KEY_ID_TAG: Final = 0x80
_SERIAL_TAG: Final = 0x82


class Purpose(NamedTuple):
    """OpenSSL requires one of these values in each extension that a certificate has."""

    name: str
    key_usage_bits: int
    extended_key_usage: str
    ns_cert_type_bits: int


SERVER: Final = Purpose("server", 0xA8, "2b06010505070301", 0x40)
CLIENT: Final = Purpose("client", 0x88, "2b06010505070302", 0x80)

_WITH_KEY_ID: Final = "reissue it with authorityKeyIdentifier=keyid"
_WITH_OWN_SUBJECT: Final = "reissue it with a subject that differs from its CA's"
_USAGE: Final = (
    "reissue the certificate with digitalSignature in keyUsage, with serverAuth or clientAuth (a peer needs both) in "
    "extendedKeyUsage, where anyExtendedKeyUsage does not count, and without nsCertType"
)
_TENANT: Final = "a tenant's certificate works only at a proxy"
_SAME_NAME: Final = f"if two CAs have one name, the certificate needs an authority key identifier: {_WITH_KEY_ID}"
_NO_ISSUER: Final = (
    f"the CA file lacks the certificate's CA; if that CA was renewed, the certificate may name the old one: "
    f"{_WITH_KEY_ID}, without issuer:always; {_TENANT}"
)
_ADVICE: Final = {
    "certificate purpose": _USAGE,
    "alert unsupported certificate": _USAGE,
    "certificate signature failure": _SAME_NAME,
    "alert decrypt error": _SAME_NAME,
    "signed certificate in certificate chain": _NO_ISSUER,
    "unable to get local issuer": _NO_ISSUER,
    "signed certificate": f"add it to the CA file, or if a CA of the same subject has signed it, {_WITH_OWN_SUBJECT}",
    "alert unknown ca": f"the other side cannot find the issuer: run `kvorumctl certificate check`; {_TENANT}",
    "alert certificate expired": "renew the certificate, or check the clocks",
    "key too small": "reissue the certificate with an EC key, or an RSA key of at least 2048 bits",
    "key too weak": "reissue the certificate with an EC key, or an RSA key of at least 2048 bits",
    "too weak": "reissue the certificate with a SHA-256 signature",
    "subtree violation": "reissue the certificate with hosts and a common name within its CA's name constraints",
}
"""By a part of OpenSSL's error; the first match counts. A failed handshake does not reveal the certificate."""


def advice_for(error: str) -> str:
    """The likely cause of an error of OpenSSL and its remedy, or ""."""
    return next((advice for text, advice in _ADVICE.items() if text in error), "")


def with_advice(error: str) -> str:
    return f"{error} ({advice})" if (advice := advice_for(error)) else error


def known_causes(chain: Sequence[Fields], cas: Sequence[Fields], purpose: Purpose) -> Iterator[str]:
    """The forms in a certificate file for which OpenSSL may reject it, with their remedies. Raises ValueError."""
    leaf = chain[0]
    if _lacks_bits(leaf, _KEY_USAGE, purpose.key_usage_bits):
        yield "its keyUsage lacks digitalSignature: reissue it with keyUsage=digitalSignature,keyEncipherment"
    if _lacks_bits(leaf, _NS_CERT_TYPE, purpose.ns_cert_type_bits):
        yield f"its nsCertType lacks {purpose.name}: reissue it without nsCertType"
    issuer_names = {certificate.issuer for certificate in chain}
    for certificate in (*chain, *(ca for ca in cas if ca.subject in issuer_names and ca not in chain)):
        which = "" if certificate is leaf else "in a CA of its chain, "
        usages = certificate.extension(_EXTENDED_KEY_USAGE)
        if usages is not None and all(oid.hex() != purpose.extended_key_usage for _, oid in elements(usages)):
            usage = f"{purpose.name}Auth"
            yield f"{which}extendedKeyUsage lacks {usage} (anyExtendedKeyUsage does not count): reissue it with {usage}"
        if certificate in chain and (cause := _issuer_cause(certificate, [*cas, *chain[1:]])):
            yield which + cause


def has_name_constraints(certificates: Sequence[Fields]) -> bool:
    return any(_NAME_CONSTRAINTS in certificate.extensions for certificate in certificates)


def _lacks_bits(certificate: Fields, oid: str, bits: int) -> bool:
    value = certificate.extension(oid)
    return value is not None and not int.from_bytes(value[1:2]) & bits


def _issuer_cause(certificate: Fields, cas: Sequence[Fields]) -> str:
    """Go tries the key of every CA of the right name. OpenSSL picks one by its identifiers, and tries no other."""
    issuers = [ca for ca in cas if ca.subject == certificate.issuer]
    identifier = dict(elements(certificate.extension(_AUTHORITY_KEY_ID) or b""))
    key_id, serial = identifier.get(_KEY_ID_TAG), identifier.get(_SERIAL_TAG)
    if certificate.subject == certificate.issuer:
        if any(ca.public_key == certificate.public_key for ca in issuers):
            return ""
        if not (key_id and certificate.extension(_SUBJECT_KEY_ID)) and not _is_self_signed(certificate):
            return f"it has its CA's subject and lacks a key identifier, so it looks self-signed: {_WITH_OWN_SUBJECT}"
    matches = [ca for ca in issuers if key_id is None or ca.extension(_SUBJECT_KEY_ID) in (None, key_id)]
    if issuers and not matches:
        return f"its authority key identifier matches no CA of that name: add its CA to the CA file, or {_WITH_KEY_ID}"
    if matches and serial is not None and all(ca.serial != serial for ca in matches):
        return f"it names its CA's serial number (issuer:always), which a renewal has changed: {_WITH_KEY_ID} only"
    if len({ca.public_key for ca in matches}) > 1 and serial is None:
        return f"several CAs have its issuer's name, and no authority key identifier selects one: {_WITH_KEY_ID}"
    return ""


def _is_self_signed(certificate: Fields) -> bool:
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm  # few certificates need this library

    loaded = load_x509(certificate.der)
    try:
        loaded.verify_directly_issued_by(loaded)
    except InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError:
        return False
    return True
