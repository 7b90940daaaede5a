"""Signs X.509 certificates with P-256 keys. The library is large, so servers import this only in a subprocess."""

import datetime
import ipaddress
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvorum.base.protocol.identities import TenantMark, read_marks

_DNS_NAME: Final = re.compile(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*", re.ASCII)


class KeyPair(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def certificate_pem(self) -> str:
        return self.certificate.public_bytes(serialization.Encoding.PEM).decode()

    @property
    def key_pem(self) -> str:
        return pem_of_key(self.key)

    @property
    def expiry_s(self) -> float:
        return self.certificate.not_valid_after_utc.timestamp()


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def pem_of_key(key: ec.EllipticCurvePrivateKey) -> str:
    encryption = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption).decode()


def new_key_pair(
    issuer: KeyPair | None,
    name: str | x509.Name,
    hosts: Sequence[str],
    start_s: float,
    expiry_s: float,
    *,
    mark: str = "",
    key: ec.EllipticCurvePrivateKey | None = None,
) -> KeyPair:
    """A new key with its certificate, which is a self-signed CA if there is no issuer.

    `name` is the common name, which may be empty, or the whole subject.

    An issued certificate is valid for a server only if it has hosts. Otherwise a client could pose as the server that
    its common name spells. `mark` is a URI for its alternative names, and `key` replaces the new key.
    """
    key = key or new_key()
    subject = name if isinstance(name, x509.Name) else _subject_with(name)
    is_ca = issuer is None
    signing_key = issuer.key if issuer else key
    key_usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.datetime.fromtimestamp(max(start_s, 0), datetime.UTC))
        .not_valid_after(datetime.datetime.fromtimestamp(expiry_s, datetime.UTC))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(key_usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()), critical=False)
    )
    if not is_ca:
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if hosts else [])]
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    if names := [*map(_alternative_name, hosts), *([x509.UniformResourceIdentifier(mark)] if mark else [])]:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return KeyPair(builder.sign(signing_key, hashes.SHA256()), key)


def _subject_with(common_name: str) -> x509.Name:
    attributes = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "kvorum")]
    if common_name:
        attributes.append(x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name))
    return x509.Name(attributes)


def marks_of(certificate: x509.Certificate) -> tuple[str, TenantMark | None]:
    """See `read_marks`. Raises ValueError and the library's errors for malformed extensions."""
    names = [item.value for item in certificate.extensions if isinstance(item.value, x509.SubjectAlternativeName)]
    return read_marks(names[0].get_values_for_type(x509.UniformResourceIdentifier) if names else ())


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """The host names and IP addresses among its alternative names."""
    names = [item.value for item in certificate.extensions if isinstance(item.value, x509.SubjectAlternativeName)]
    return tuple(str(name.value) for one in names for name in one if isinstance(name, x509.DNSName | x509.IPAddress))


def common_name_in(name: x509.Name) -> str:
    attributes = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(attributes[-1].value) if attributes else ""


def is_valid_host(host: str) -> bool:
    """Whether a client can match this host: an IP address, a DNS name or a wildcard, without a port."""
    return host.isascii() and (isinstance(_alternative_name(host), x509.IPAddress) or bool(_DNS_NAME.fullmatch(host)))


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
