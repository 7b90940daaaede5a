"""Reads client certificates, such as the one that an operator wants to revoke."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.net.certificates import common_name_in, marks_of
from kvorum.base.protocol.identities import TenantMark
from kvorum.base.wire.tls.guard import certificate_digest
from kvorum.base.wire.tls.pem import certificates_in, load_x509, normalize
from kvorum.pb.operator_pb2 import RevokedCertificate

MAX_FILE_BYTES: Final = 1 << 20
MAX_NAME_BYTES: Final = 64


def read_client_certificate(
    path: str, common_names: Sequence[str] = (), error_prefix: str = ""
) -> tuple[RevokedCertificate, TenantMark | None]:
    """The client certificate in a DER or PEM file. The latter may also hold its key and its CAs.

    `openssl req -x509` marks every certificate as a CA's, and clients can still use it. Such a certificate counts as a
    client's if it has one of `common_names`. Raises CommandFailed.
    """
    try:
        leaves = {one for one in _read_chain(Path(path)) if _common_name(one) in common_names or not _is_ca(one)}
        if len(leaves) == 1:
            return _entry_of(leaves.pop())
        problem = f" must hold one certificate that is not a CA's, not {len(leaves)}"
    except OSError as error:
        problem = f": {error.strerror}"
    except ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        problem = " is not a certificate (PEM or DER)"
    raise CommandFailed(f"{error_prefix}{path}{problem}", EXIT_BAD_ARGUMENTS)


def read_common_name(path: Path) -> str:
    """For display only, so it is empty for a certificate that OpenSSL accepts and the stricter parser does not."""
    try:
        return _common_name(_read_chain(path)[0])
    except OSError, ValueError, IndexError, x509.InvalidVersion:
        return ""


def _read_chain(path: Path) -> list[x509.Certificate]:
    with path.open("rb") as file:
        data = file.read(MAX_FILE_BYTES)
    text = b"\n".join(map(bytes.strip, normalize(data).splitlines()))
    return list(map(load_x509, certificates_in(text) if b"-----BEGIN" in text else [data]))


def _common_name(certificate: x509.Certificate) -> str:
    return common_name_in(certificate.subject)


def _is_ca(certificate: x509.Certificate) -> bool:
    return any(isinstance(item.value, x509.BasicConstraints) and item.value.ca for item in certificate.extensions)


def _entry_of(certificate: x509.Certificate) -> tuple[RevokedCertificate, TenantMark | None]:
    proxy_name, mark = marks_of(certificate)
    entry = RevokedCertificate(
        digest=certificate_digest(certificate.public_bytes(Encoding.DER)),
        serial_number=f"{abs(certificate.serial_number):X}",
        expires_s=int(certificate.not_valid_after_utc.timestamp()),
        name=(proxy_name or _common_name(certificate)).encode()[:MAX_NAME_BYTES].decode(errors="ignore"),
    )
    return entry, mark
