"""Creates a private CA and TLS certificates for a cluster: python -m ops.certificates FOLDER infra0=10.0.0.10,…

Writes the CA (ca.pem, ca.key) to FOLDER, and NAME.pem and NAME.key for each requested name. An existing certificate is
renewed, with the same key, only if it expires soon or lacks a host. To keep all certificates valid, run the command
daily, with the same arguments or only FOLDER. Members and proxies reload renewed files without a restart.

Anyone with ca.key can issue trusted certificates. Keep it on this machine; copy only ca.pem and a host's own files to
each host.
"""

import argparse
import datetime
import ipaddress
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

CA_NAME: Final = "ca"
CA_VALIDITY_DAYS: Final = 3650
SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


class CertificateError(Exception):
    """A failure to create certificates, with a message for the user."""


class CertificateSpec(NamedTuple):
    """A requested certificate: its file name, its host names and addresses, and whether it has a common name.

    With authentication enabled, a member uses the common name as the user name. A proxy acts for many users, so its
    certificate must have none.
    """

    name: str
    hosts: tuple[str, ...]
    has_common_name: bool = True


class Validity(NamedTuple):
    """A validity period that starts at `now`. A certificate is renewed when less than `renew_days` remain."""

    now: datetime.datetime
    days: int
    renew_days: int

    def expires_soon(self, certificate: x509.Certificate) -> bool:
        return certificate.not_valid_after_utc - self.now < datetime.timedelta(self.renew_days)


class CertificateAuthority:
    """The CA in a directory, created if missing. Raises CertificateError."""

    def __init__(self, folder: Path, validity: Validity) -> None:
        self._folder = folder
        self._validity = validity
        self._key = _load_or_create_key(folder / f"{CA_NAME}.key")
        path = folder / f"{CA_NAME}.pem"
        existing = _read_certificate(path) if path.exists() else None
        # The CA must outlive its certificates. Renewing it with the same key and name keeps them valid.
        needed = datetime.timedelta(validity.days + validity.renew_days)
        self.outcome = "made" if existing is None else "valid"
        if existing is None or existing.not_valid_after_utc - validity.now < needed:
            name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"kvorum {os.urandom(4).hex()}")])
            if existing is not None:
                name = existing.subject
                self.outcome = "renewed: copy it to every host"
            existing = self._sign(name, name, self._key.public_key(), (), max(CA_VALIDITY_DAYS, needed.days))
            _write_atomically(path, existing.public_bytes(serialization.Encoding.PEM), 0o644)
        self.certificate = existing

    def ensure_certificate(self, spec: CertificateSpec) -> str:
        """Ensures that the certificate exists, is valid long enough and covers its hosts. Returns the outcome."""
        path = self._folder / f"{spec.name}.pem"
        outcome = "made"
        if path.exists():
            existing = _read_certificate(path)
            if not self._validity.expires_soon(existing) and set(spec.hosts) <= set(hosts_of(existing)):
                return "valid"
            outcome = "renewed"
            spec = CertificateSpec(
                spec.name, tuple(dict.fromkeys((*hosts_of(existing), *spec.hosts))), _has_common_name(existing)
            )
        key = _load_or_create_key(self._folder / f"{spec.name}.key")
        names = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "kvorum")]
        if spec.has_common_name:
            names.append(x509.NameAttribute(x509.NameOID.COMMON_NAME, spec.name))
        certificate = self._sign(
            x509.Name(names), self.certificate.subject, key.public_key(), spec.hosts, self._validity.days
        )
        _write_atomically(path, certificate.public_bytes(serialization.Encoding.PEM), 0o644)
        return outcome

    def issued(self) -> Iterator[CertificateSpec]:
        """The certificates in the folder that this CA issued, ignoring other certificates and CRLs."""
        for path in sorted(self._folder.glob("*.pem")):
            if path.stem != CA_NAME and path.with_suffix(".key").exists():
                existing = _read_certificate(path)
                if existing.issuer == self.certificate.subject:
                    yield CertificateSpec(path.stem, hosts_of(existing), _has_common_name(existing))

    def _sign(
        self, subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, hosts: Sequence[str], days: int
    ) -> x509.Certificate:
        """Issues a certificate: for server and client use with `hosts`, else client only; a CA if self-issued."""
        is_ca = subject == issuer
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issuer)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._validity.now - datetime.timedelta(minutes=5))  # allows for clock skew
            .not_valid_after(self._validity.now + datetime.timedelta(days))
            .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
            .add_extension(key_usage(is_ca), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        if not is_ca:
            usages = [SERVER, CLIENT] if hosts else [CLIENT]
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if hosts:
            builder = builder.add_extension(
                x509.SubjectAlternativeName(list(map(_general_name, hosts))), critical=False
            )
        return builder.sign(self._key, hashes.SHA256())


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(str(name.value) for name in names)


def _has_common_name(certificate: x509.Certificate) -> bool:
    return bool(certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def key_usage(is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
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


def _load_or_create_key(path: Path) -> ec.EllipticCurvePrivateKey:
    if not path.exists():
        key = ec.generate_private_key(ec.SECP256R1())
        pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        _write_atomically(path, key.private_bytes(pem, pkcs8, serialization.NoEncryption()), 0o600)
        return key
    try:
        loaded = serialization.load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{path} contains no usable private key: {error}") from None
    if not isinstance(loaded, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{path} was not created by this command")
    return loaded


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError as error:
        raise CertificateError(f"{path} contains no certificate: {error}") from None


def _write_atomically(path: Path, data: bytes, mode: int) -> None:
    """Writes atomically and durably; a replaced file keeps its owner and permissions."""
    temporary = path.with_name(path.name + ".tmp")
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode), "wb") as file:
        if path.exists():
            status = path.stat()
            os.fchown(file.fileno(), status.st_uid, status.st_gid)
            os.fchmod(file.fileno(), status.st_mode & 0o777)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(path)
    # This script also runs where kvorum is not installed. The folder and its parents may be new too.
    for directory in path.resolve().parents:
        if os.access(directory, os.R_OK | os.W_OK) and directory.stat().st_dev == path.stat().st_dev:
            descriptor = os.open(directory, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def ensure_certificates(
    folder: Path, specs: Sequence[CertificateSpec], validity: Validity
) -> list[tuple[str, str, datetime.datetime]]:
    """Creates or renews the CA, the requested certificates, and those already in the folder, as needed.

    Returns (name, outcome, expiry) for each. Raises CertificateError or OSError.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    ca = CertificateAuthority(folder, validity)
    results = [(CA_NAME, ca.outcome, ca.certificate.not_valid_after_utc)]
    requested = {spec.name: spec for spec in specs}
    for spec in [*specs, *[other for other in ca.issued() if other.name not in requested]]:
        outcome = ca.ensure_certificate(spec)
        results.append((spec.name, outcome, _read_certificate(folder / f"{spec.name}.pem").not_valid_after_utc))
    return results


def _parse_host_spec(text: str) -> CertificateSpec:
    name, equals, hosts = text.partition("=")
    if not equals or not all(hosts.split(",")):
        raise argparse.ArgumentTypeError(f"{text}: not of the form NAME=HOST,…")
    return CertificateSpec(_parse_name(name), tuple(hosts.split(",")))


def _parse_name(text: str) -> str:
    if not text or text == CA_NAME or text != Path(text).name or text.startswith("."):
        raise argparse.ArgumentTypeError(f'"{text}" is not a valid certificate name')
    return text


def _parse_days(text: str) -> int:
    days = int(text)
    if not 0 < days <= CA_VALIDITY_DAYS:
        raise argparse.ArgumentTypeError(f"{text} is not between 1 and {CA_VALIDITY_DAYS}")
    return days


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m ops.certificates", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument(
        "members",
        nargs="*",
        type=_parse_host_spec,
        metavar="NAME=HOST,…",
        help="issue a member certificate for these hosts",
    )
    parser.add_argument(
        "--client",
        action="append",
        type=_parse_name,
        default=[],
        metavar="NAME",
        help="issue a client certificate for this user",
    )
    parser.add_argument(
        "--proxy",
        action="append",
        type=_parse_host_spec,
        default=[],
        metavar="NAME=HOST,…",
        help="issue a proxy certificate",
    )
    parser.add_argument("--days", type=_parse_days, default=365, help="certificate validity in days (default 365)")
    parser.add_argument(
        "--renew-days", type=_parse_days, default=30, help="renew this many days before expiry (default 30)"
    )
    args = parser.parse_args()
    specs = [
        *args.members,
        *(CertificateSpec(name, ()) for name in args.client),
        *(spec._replace(has_common_name=False) for spec in args.proxy),
    ]
    try:
        results = ensure_certificates(
            args.folder, specs, Validity(datetime.datetime.now(datetime.UTC), args.days, args.renew_days)
        )
    except (CertificateError, OSError) as error:
        sys.exit(f"certificates: {error}")
    for name, outcome, expiry in results:
        print(f"{args.folder / name}.pem  until {expiry:%Y-%m-%d}  {outcome}")


if __name__ == "__main__":
    main()
