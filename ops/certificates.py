"""Creates a private CA and TLS certificates for a cluster: python -m ops.certificates FOLDER infra0=10.0.0.10,…

Writes the CA (ca.pem, ca.key) to FOLDER, and NAME.pem and NAME.key for each requested name. An existing certificate is
renewed, with the same key, only if it expires soon or lacks a host. To keep all certificates valid, run the command
daily, with the same arguments or only FOLDER. Members and proxies reload renewed files without a restart.

Anyone with ca.key can issue trusted certificates. Keep it on this machine; copy only ca.pem and a host's own files to
each host.
"""

import argparse
import datetime
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey as PrivateKey

if not __package__:  # It runs as a file, perhaps on a machine that has only kvorum's source.
    sys.path[0] = str(Path(__file__).resolve().parents[1])

from kvorum.base.net.certificates import KeyPair, common_name_in, hosts_of, new_key, new_key_pair, pem_of_key
from kvorum.base.runtime.durable_files import durable_file, make_directories

CA_NAME: Final = "ca"
CA_VALIDITY_DAYS: Final = 3650
CLOCK_SKEW: Final = datetime.timedelta(minutes=5)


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
        key = _load_or_create_key(folder / f"{CA_NAME}.key")
        path = folder / f"{CA_NAME}.pem"
        existing = _read_certificate(path) if path.exists() else None
        # The CA must outlive its certificates. Renewing it with the same key and name keeps them valid.
        needed = datetime.timedelta(validity.days + validity.renew_days)
        self.outcome = "made" if existing is None else "valid"
        if existing is None or existing.not_valid_after_utc - validity.now < needed:
            name: str | x509.Name = f"kvorum {os.urandom(4).hex()}"
            if existing is not None:
                name = existing.subject
                self.outcome = "renewed: copy it to every host"
            self._pair = self._sign(None, name, (), key, max(CA_VALIDITY_DAYS, needed.days))
            _write(path, self._pair.certificate_pem, 0o644)
        else:
            self._pair = KeyPair(existing, key)
        self.certificate = self._pair.certificate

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
        common_name = spec.name if spec.has_common_name else ""
        pair = self._sign(self._pair, common_name, spec.hosts, key, self._validity.days)
        _write(path, pair.certificate_pem, 0o644)
        return outcome

    def issued(self) -> Iterator[CertificateSpec]:
        """The certificates in the folder that this CA issued, ignoring other certificates and CRLs."""
        for path in sorted(self._folder.glob("*.pem")):
            if path.stem != CA_NAME and path.with_suffix(".key").exists():
                existing = _read_certificate(path)
                if existing.issuer == self.certificate.subject:
                    yield CertificateSpec(path.stem, hosts_of(existing), _has_common_name(existing))

    def _sign(
        self, issuer: KeyPair | None, name: str | x509.Name, hosts: Sequence[str], key: PrivateKey, days: int
    ) -> KeyPair:
        start = self._validity.now - CLOCK_SKEW
        expiry = self._validity.now + datetime.timedelta(days)
        return new_key_pair(issuer, name, hosts, start.timestamp(), expiry.timestamp(), key=key)


def _has_common_name(certificate: x509.Certificate) -> bool:
    return bool(common_name_in(certificate.subject))


def _load_or_create_key(path: Path) -> PrivateKey:
    if not path.exists():
        key = new_key()
        _write(path, pem_of_key(key), 0o600)
        return key
    try:
        loaded = serialization.load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{path} contains no usable private key: {error}") from None
    if not isinstance(loaded, PrivateKey):
        raise CertificateError(f"{path} was not created by this command")
    return loaded


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError as error:
        raise CertificateError(f"{path} contains no certificate: {error}") from None


def _write(path: Path, text: str, mode: int) -> None:
    """Writes atomically and durably; a replaced file keeps its owner and permissions."""
    with durable_file(path, mode, keep_permissions=True) as file:
        file.write(text.encode())


def ensure_certificates(
    folder: Path, specs: Sequence[CertificateSpec], validity: Validity
) -> list[tuple[str, str, datetime.datetime]]:
    """Creates or renews the CA, the requested certificates, and those already in the folder, as needed.

    Returns (name, outcome, expiry) for each. Raises CertificateError or OSError.
    """
    make_directories(folder)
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
