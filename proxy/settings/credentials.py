"""Reads the directory of --credentials, which `kvorumctl secret issue --proxy` writes."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.protocol.identities import CA_FILE, TENANT_CA_FILE
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.wire.tls import UnusableFile
from kvorum.base.wire.tls.guard import ip_in, name_matches_host
from kvorum.base.wire.tls.pem import load_leaf

_REMEDY: Final = "`kvorumctl secret issue FILE NAME --proxy --host HOST --out DIR` writes a proxy's credentials"


class CredentialFiles(NamedTuple):
    ca: str
    certificate: str
    key: str
    tenant_ca: str
    """Empty if tenants' certificates are from the same CA as all others."""


class Credential(NamedTuple):
    name: str
    expires_s: int
    hosts: tuple[str, ...]

    def names(self, host: str) -> bool:
        try:
            return ip_in(host, self.hosts)
        except ValueError:
            return any(name_matches_host(name, host) for name in self.hosts)


def find_files(directory: str) -> CredentialFiles:
    """Raises StartFailed."""
    path = Path(directory)
    try:
        keys = sorted(entry for entry in path.iterdir() if entry.suffix == ".key" and not entry.name.startswith("."))
    except OSError as error:
        raise StartFailed(f"--credentials: cannot read {directory}: {error.strerror}; {_REMEDY}") from None
    if len(keys) != 1:
        found = ", ".join(key.name for key in keys) or "none"
        raise StartFailed(f"--credentials: {directory} must hold exactly one NAME.key, but has {found}; {_REMEDY}")
    tenant_ca = path / TENANT_CA_FILE
    files = (path / CA_FILE, keys[0].with_suffix(".pem"), keys[0], tenant_ca if tenant_ca.exists() else "")
    return CredentialFiles(*map(str, files))


def read_credential(cert_file: str) -> Credential:
    """Raises UnusableFile, also if the certificate is not marked as a proxy's."""
    from cryptography import x509  # a large import that other proxies do not need

    from kvorum.base.net.certificates import marks_of

    try:
        certificate = load_leaf(Path(cert_file).read_bytes())
        name, _ = marks_of(certificate)
    except (OSError, ValueError, x509.InvalidVersion, x509.DuplicateExtension) as error:
        raise UnusableFile(f"cannot use {cert_file}: {error}") from None
    if not name:
        raise UnusableFile(f"cannot use {cert_file}: it is not marked as a proxy's certificate; {_REMEDY}")
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    hosts = (*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress)))
    return Credential(name, int(certificate.not_valid_after_utc.timestamp()), hosts)
