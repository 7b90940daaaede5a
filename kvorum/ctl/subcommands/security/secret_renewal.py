"""`kvorumctl secret renew`: issues each certificate in a directory again, with the identity of the old one."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.escapes import escape
from kvorum.base.net import cluster_secret
from kvorum.base.net.certificates import KeyPair, common_name_in, hosts_of, marks_of
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.base.protocol.identities import BACKDATE_S, CA_FILE, TENANT_CA_FILE, TenantMark, proxy_mark
from kvorum.base.protocol.rotation import secret_ca_id, version_of
from kvorum.base.wire.tls.guard import certificate_digest
from kvorum.client.copies import SERVING
from kvorum.client.operator_api import LIST
from kvorum.ctl.session import Session
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.subcommands.security import secret as files
from kvorum.ctl.subcommands.security.certificates import catalog_pages
from kvorum.pb.operator_pb2 import Catalog, ListRequest


class Issued(NamedTuple):
    """A certificate that `secret issue` has written."""

    path: Path
    certificate: x509.Certificate
    common_name: str
    proxy: str
    tenant: TenantMark | None

    @property
    def validity_s(self) -> float:
        period = self.certificate.not_valid_after_utc - self.certificate.not_valid_before_utc
        return period.total_seconds() - BACKDATE_S

    def cas_in(self, secret: ClusterSecret) -> Sequence[KeyPair]:
        return secret.tenant_cas if self.tenant else secret.client_cas


class Revocations:
    """The revoked certificates and names of a cluster's keyspaces."""

    def __init__(self, pages: Sequence[Catalog], released: Iterable[str]) -> None:
        identities = pages[0].identities
        entries = [item.entry for page in pages for item in page.keyspaces if item.entry.state in SERVING]
        self._digests = {item.digest for item in identities.revoked_certificates}
        self._digests |= {item.digest for entry in entries for item in entry.settings.revoked_certificates}
        self.tenants = {TenantMark(entry.name, entry.lineage): set(entry.settings.revoked_names) for entry in entries}
        """The revoked names of each keyspace that the cluster serves."""
        self._names = set(identities.revoked_names)
        for entry in entries:
            self._names |= set(entry.settings.revoked_names).intersection(entry.settings.common_names)
        self.released = set(released).difference(*(entry.settings.common_names for entry in entries))
        """The common names that no keyspace has any more. The revocations of their keyspace may be gone too."""

    def covers(self, issued: Issued) -> bool:
        if certificate_digest(issued.certificate.public_bytes(Encoding.DER)) in self._digests:
            return True
        return issued.common_name in (self.tenants.get(issued.tenant, ()) if issued.tenant else self._names)


def renew(invocation: Invocation) -> None:
    flags = invocation.flags
    file, directory = map(Path, invocation.require_arguments(2, "secret renew needs two arguments: FILE DIR"))
    reject_keyspace(flags, "each certificate keeps its own keyspace")
    validity_s = files.parse_period_s(flags, "validity") if "validity" in flags.changed else None
    with files.clear_errors(file):
        secret = files.read_secret(file)
        found = list(_find_issued(directory, set()))
    if not found:
        raise CommandFailed(f"{directory} holds no certificate from `kvorumctl secret issue`", EXIT_BAD_ARGUMENTS)
    session = Session(invocation)
    revocations = Revocations(list(catalog_pages(session)), _released_names(session))
    renewed = left = 0
    for issued in found:
        label = escape(bytes(issued.path))
        if revocations.covers(issued):
            print(f"Skipped {label}: it is revoked.")
        elif reason := _obstacle(issued, secret, revocations, flags):
            print(f"Cannot renew {label}: {reason}.", file=sys.stderr)
            left += 1
        else:
            with files.clear_errors(file):
                _reissue(issued, secret, validity_s or issued.validity_s)
            renewed += 1
    print(f"Renewed {renewed} of {len(found)} certificates in {directory.absolute()}.")
    if renewed:
        print("Give each holder its new files. The previous certificates are not revoked; see NAME.pem.SERIAL.")
    if left:
        raise CommandFailed(f"{left} of the certificates were not renewed")


def _released_names(session: Session) -> Iterator[str]:
    request = ListRequest(names=[""], released_after=0)
    while True:
        page = session.call(request, method=LIST).released
        yield from (item.name for item in page.names)
        if not page.more:
            return
        request.released_after = page.names[-1].version


def _find_issued(directory: Path, visited: set[Path]) -> Iterator[Issued]:
    """Searches each directory with a CA file once. Raises OSError, and CommandFailed for a damaged certificate.

    It follows only links that lead directly to such a directory, so that it does not search the whole machine.
    """
    if directory.resolve() in visited:
        return
    visited.add(directory.resolve())
    entries = sorted(directory.iterdir())
    for path in entries:
        if path.is_dir():
            if not path.is_symlink() or (path / CA_FILE).exists():
                yield from _find_issued(path, visited)
        elif directory / CA_FILE in entries and path.suffix == ".pem" and path.name not in (CA_FILE, TENANT_CA_FILE):
            data = path.read_bytes()
            if b"PRIVATE KEY" not in data:  # such as the secret
                yield _parse(path, data)


def _parse(path: Path, data: bytes) -> Issued:
    try:
        certificate = x509.load_pem_x509_certificate(data)
        return Issued(path, certificate, common_name_in(certificate.subject), *marks_of(certificate))
    except ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        raise CommandFailed(f"{path} is not a certificate: move it away, or issue it again") from None


def _obstacle(issued: Issued, secret: ClusterSecret, revocations: Revocations, flags: ParsedFlags) -> str:
    """Why a renewal might give access that the holder has never had, or has lost; otherwise empty."""
    certificate = issued.certificate
    if certificate.subject == certificate.issuer:
        return "it is a CA's certificate"
    if not any(_has_signed(ca, certificate) for ca in issued.cas_in(secret)):
        ca_id = secret_ca_id(common_name_in(certificate.issuer))
        if not ca_id or version_of(ca_id) >= min(secret.versions):
            return "it is not from this secret"
        if not flags["dropped-ca"]:
            return "the secret no longer has its CA. If it was issued for this cluster, add --dropped-ca"
    if not _has_own_key_or_none(issued):
        return "its key file does not belong to it. If the certificate is the right one, delete that file"
    if issued.tenant and issued.tenant not in revocations.tenants:
        return f'this cluster does not serve its keyspace "{escape(issued.tenant.keyspace.encode())}"'
    if not (issued.tenant or issued.proxy) and issued.common_name in revocations.released:
        return "its keyspace has released its name. If it may use the default keyspace, run `keyspace released lift`"
    if certificate.not_valid_after_utc.timestamp() < time.time() and not flags["expired"]:
        return "it has expired, and the cluster forgets such revocations. If it was never revoked, add --expired"
    return ""


def _has_own_key_or_none(issued: Issued) -> bool:
    """Returns whether the key file matches the certificate, or is missing.

    A new key keeps the owner of the old one. Without this check, anyone who may write to an issued directory could put
    another's public certificate there, and get a key for it.
    """
    try:
        key = load_pem_private_key(issued.path.with_suffix(".key").read_bytes(), None)
    except FileNotFoundError:
        return True
    except OSError, ValueError, TypeError:
        return False
    return key.public_key() == issued.certificate.public_key()


def _has_signed(ca: KeyPair, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca.certificate)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _reissue(issued: Issued, secret: ClusterSecret, validity_s: float) -> None:
    """The file `env` stays as it is, with its endpoints."""
    mark = issued.tenant.uri if issued.tenant else proxy_mark(issued.proxy) if issued.proxy else ""
    hosts = hosts_of(issued.certificate)
    pair = cluster_secret.issue(issued.cas_in(secret), issued.common_name, hosts, time.time(), validity_s, mark)
    files.keep_previous(issued.path)
    targets = files.IssuedFiles.at(issued.path.parent, issued.path.stem)
    files.write_tls_files(targets, pair, secret, is_proxy=bool(issued.proxy))
