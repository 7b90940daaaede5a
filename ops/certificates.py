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

AUTHORITY: Final = "ca"
AUTHORITY_DAYS: Final = 3650
SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


class CertificateError(Exception):
    """A failure to create certificates, with a message for the user."""


class Wanted(NamedTuple):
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

    def ends_soon(self, certificate: x509.Certificate) -> bool:
        return certificate.not_valid_after_utc - self.now < datetime.timedelta(self.renew_days)


class Authority:
    """The CA in a directory, created if missing. Raises CertificateError."""

    def __init__(self, folder: Path, validity: Validity) -> None:
        self._folder = folder
        self._validity = validity
        self._key = _key(folder / f"{AUTHORITY}.key")
        path = folder / f"{AUTHORITY}.pem"
        before = _read(path) if path.exists() else None
        # The CA must outlive its certificates. Renewing it with the same key and name keeps them valid.
        needed = datetime.timedelta(validity.days + validity.renew_days)
        self.outcome = "made" if before is None else "valid"
        if before is None or before.not_valid_after_utc - validity.now < needed:
            name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"kvorum {os.urandom(4).hex()}")])
            if before is not None:
                name = before.subject
                self.outcome = "renewed: copy it to every host"
            before = self._sign(name, name, self._key.public_key(), (), max(AUTHORITY_DAYS, needed.days))
            _write(path, before.public_bytes(serialization.Encoding.PEM), 0o644)
        self.certificate = before

    def provide(self, wanted: Wanted) -> str:
        """Ensures that the certificate exists, is valid long enough and covers its hosts. Returns the outcome."""
        path = self._folder / f"{wanted.name}.pem"
        outcome = "made"
        if path.exists():
            there = _read(path)
            if not self._validity.ends_soon(there) and set(wanted.hosts) <= set(hosts_of(there)):
                return "valid"
            outcome = "renewed"
            wanted = Wanted(wanted.name, tuple(dict.fromkeys((*hosts_of(there), *wanted.hosts))), _is_named(there))
        key = _key(self._folder / f"{wanted.name}.key")
        names = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "kvorum")]
        if wanted.has_common_name:
            names.append(x509.NameAttribute(x509.NameOID.COMMON_NAME, wanted.name))
        made = self._sign(
            x509.Name(names), self.certificate.subject, key.public_key(), wanted.hosts, self._validity.days
        )
        _write(path, made.public_bytes(serialization.Encoding.PEM), 0o644)
        return outcome

    def known(self) -> Iterator[Wanted]:
        """The certificates in the folder that this CA issued, ignoring other certificates and CRLs."""
        for path in sorted(self._folder.glob("*.pem")):
            if path.stem != AUTHORITY and path.with_suffix(".key").exists():
                there = _read(path)
                if there.issuer == self.certificate.subject:
                    yield Wanted(path.stem, hosts_of(there), _is_named(there))

    def _sign(
        self, subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, hosts: Sequence[str], days: int
    ) -> x509.Certificate:
        """Issues a certificate: for server and client use with `hosts`, else client only; a CA if self-issued."""
        is_authority = subject == issuer
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issuer)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._validity.now - datetime.timedelta(minutes=5))  # allows for clock skew
            .not_valid_after(self._validity.now + datetime.timedelta(days))
            .add_extension(
                x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), critical=True
            )
            .add_extension(usage_of(is_authority), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        if not is_authority:
            usages = [SERVER, CLIENT] if hosts else [CLIENT]
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(list(map(_host, hosts))), critical=False)
        return builder.sign(self._key, hashes.SHA256())


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """The certificate's host names and IP addresses."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(str(name.value) for name in names)


def _is_named(certificate: x509.Certificate) -> bool:
    return bool(certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def usage_of(is_authority: bool) -> x509.KeyUsage:
    """The key usage of a CA or leaf certificate."""
    return x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Loads a private key, creating it if missing."""
    if not path.exists():
        key = ec.generate_private_key(ec.SECP256R1())
        pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        _write(path, key.private_bytes(pem, pkcs8, serialization.NoEncryption()), 0o600)
        return key
    try:
        read = serialization.load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{path} contains no usable private key: {error}") from None
    if not isinstance(read, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{path} was not created by this command")
    return read


def _read(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError as error:
        raise CertificateError(f"{path} contains no certificate: {error}") from None


def _write(path: Path, data: bytes, mode: int) -> None:
    """Writes atomically; a replaced file keeps its owner and permissions."""
    temporary = path.with_name(path.name + ".tmp")
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode), "wb") as file:
        if path.exists():
            there = path.stat()
            os.fchown(file.fileno(), there.st_uid, there.st_gid)
            os.fchmod(file.fileno(), there.st_mode & 0o777)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(path)


def provide(folder: Path, wanted: Sequence[Wanted], validity: Validity) -> list[tuple[str, str, datetime.datetime]]:
    """Creates or renews the CA, the requested certificates, and those already in the folder, as needed.

    Returns (name, outcome, expiry) for each. Raises CertificateError or OSError.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority = Authority(folder, validity)
    done = [(AUTHORITY, authority.outcome, authority.certificate.not_valid_after_utc)]
    given = {one.name: one for one in wanted}
    for one in [*wanted, *[known for known in authority.known() if known.name not in given]]:
        outcome = authority.provide(one)
        done.append((one.name, outcome, _read(folder / f"{one.name}.pem").not_valid_after_utc))
    return done


def _served(text: str) -> Wanted:
    name, equals, hosts = text.partition("=")
    if not equals or not all(hosts.split(",")):
        raise argparse.ArgumentTypeError(f"{text}: not of the form NAME=HOST,…")
    return Wanted(_name(name), tuple(hosts.split(",")))


def _name(text: str) -> str:
    if not text or text == AUTHORITY or text != Path(text).name or text.startswith("."):
        raise argparse.ArgumentTypeError(f'"{text}" is not a valid certificate name')
    return text


def _days(text: str) -> int:
    days = int(text)
    if not 0 < days <= AUTHORITY_DAYS:
        raise argparse.ArgumentTypeError(f"{text} is not between 1 and {AUTHORITY_DAYS}")
    return days


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m ops.certificates", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument(
        "members", nargs="*", type=_served, metavar="NAME=HOST,…", help="issue a member certificate for these hosts"
    )
    parser.add_argument(
        "--client",
        action="append",
        type=_name,
        default=[],
        metavar="NAME",
        help="issue a client certificate for this user",
    )
    parser.add_argument(
        "--proxy", action="append", type=_served, default=[], metavar="NAME=HOST,…", help="issue a proxy certificate"
    )
    parser.add_argument("--days", type=_days, default=365, help="certificate validity in days (default 365)")
    parser.add_argument("--renew-days", type=_days, default=30, help="renew this many days before expiry (default 30)")
    args = parser.parse_args()
    wanted = [
        *args.members,
        *(Wanted(name, ()) for name in args.client),
        *(one._replace(has_common_name=False) for one in args.proxy),
    ]
    try:
        done = provide(args.folder, wanted, Validity(datetime.datetime.now(datetime.UTC), args.days, args.renew_days))
    except (CertificateError, OSError) as error:
        sys.exit(f"certificates: {error}")
    for name, outcome, until in done:
        print(f"{args.folder / name}.pem  until {until:%Y-%m-%d}  {outcome}")


if __name__ == "__main__":
    main()
