"""CAs and member certificates, generated on demand."""

import datetime
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from kvorum.node.config import PeerTls, TlsVersion

CA_KEY_USAGE = x509.KeyUsage(
    digital_signature=True,
    key_cert_sign=True,
    crl_sign=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    encipher_only=False,
    decipher_only=False,
)


@dataclass(frozen=True)
class Files:
    """PEM files."""

    certificate: Path
    key: Path


class Authority:
    """Signs certificates for members."""

    validity_days = 1
    """Of the certificates that it signs next."""

    def __init__(
        self, folder: Path, name: str, issuer: Authority | None = None, *, identifies_keys: bool = True
    ) -> None:
        """`issuer` signs it; without one it is a root. Simple tools omit key identifiers and key usage."""
        self._identifies_keys = identifies_keys
        self._folder = folder
        self._name = name
        self._key: Any = ec.generate_private_key(ec.SECP256R1())
        self.file = (issuer or self)._sign(name, self._key, (), is_authority=True).certificate

    def certificate(self, common_name: str, hosts: Sequence[str] = ("localhost", "127.0.0.1")) -> Files:
        """A certificate for these host names and addresses; it may be without a common name."""
        return self._sign(common_name, ec.generate_private_key(ec.SECP256R1()), hosts, is_authority=False)

    def revoked(self, *certificates: Path, encoding: serialization.Encoding = serialization.Encoding.PEM) -> bytes:
        """Its list of revoked certificates."""
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateRevocationListBuilder(_named(self._name), now, now + datetime.timedelta(days=1))
        for certificate in certificates:
            number = x509.load_pem_x509_certificate(certificate.read_bytes()).serial_number
            entry = x509.RevokedCertificateBuilder(number, now).build()
            builder = builder.add_revoked_certificate(entry)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(encoding)

    def _sign(self, common_name: str, key: Any, hosts: Sequence[str], *, is_authority: bool) -> Files:
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(_named(common_name))
            .issuer_name(_named(self._name))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(days=1))
            .not_valid_after(now + datetime.timedelta(days=self.validity_days))
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        )
        if self._identifies_keys:
            own = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
            signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
            builder = builder.add_extension(own, critical=False).add_extension(signer, critical=False)
            if is_authority:
                builder = builder.add_extension(CA_KEY_USAGE, critical=True)
        if hosts:
            builder = builder.add_extension(
                x509.SubjectAlternativeName([_host(host) for host in hosts]), critical=False
            )
        built = builder.sign(self._key, hashes.SHA256())
        files = Files(
            self._folder / f"{self._name}-{common_name}.pem", self._folder / f"{self._name}-{common_name}.key"
        )
        files.certificate.write_bytes(built.public_bytes(serialization.Encoding.PEM))
        files.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return files


def _named(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)] if common_name else [])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


NO_TLS = PeerTls(
    cert_file="",
    key_file="",
    client_cert_file="",
    client_key_file="",
    trusted_ca_file="",
    crl_file="",
    client_cert_auth=False,
    allowed_cns=(),
    allowed_hostnames=(),
    skip_client_san_verification=False,
    auto=False,
    min_version=TlsVersion.TLS12,
    max_version=None,
    cipher_suites=(),
)


def settings(files: Files, authority: Authority, **changes: Any) -> PeerTls:
    """The peer TLS settings of a member that has this certificate and trusts this CA."""
    tls = replace(
        NO_TLS,
        cert_file=str(files.certificate),
        key_file=str(files.key),
        client_cert_file=str(files.certificate),
        client_key_file=str(files.key),
        trusted_ca_file=str(authority.file),
        client_cert_auth=True,
    )
    return replace(tls, **changes)
