"""Predicts whether kvorum's other side accepts a certificate file, by a handshake in memory."""

from __future__ import annotations

import contextlib
import os
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.base.wire.tls.causes import SERVER, Purpose, has_name_constraints, known_causes
from kvorum.base.wire.tls.contexts import HandshakeFailed, OptionalFile, client_context, server_context
from kvorum.base.wire.tls.der import Fields, read_fields
from kvorum.base.wire.tls.guard import Certificate, host_mismatch
from kvorum.base.wire.tls.pem import certificates_in

if TYPE_CHECKING:
    from kvorum.base.telemetry.log_interface import Log

UNUSABLE_CERTIFICATE: Final = "kvorum's servers and tools will reject this certificate"

_File = str | os.PathLike[str]


def find_problems(
    purpose: Purpose, certificate: _File, key: _File, ca: OptionalFile, hosts: Sequence[str] = ()
) -> list[str]:
    """Why a side that trusts `ca` rejects the certificate; empty if it does not. A server's must name all `hosts`."""
    try:
        fields = _handshake(purpose, Path(certificate), Path(key), Path(ca) if ca else None)
    except HandshakeFailed as error:
        causes = _causes(purpose, _read(certificate), _read(ca))
        return [*causes, str(error)] if not causes or "has expired" in str(error) else causes
    except OSError as error:
        return [str(error)]
    return [problem for host in hosts if (problem := host_mismatch(fields, host))]


def warn_if_unusable(
    log: Log, purpose: Purpose, certificate: OptionalFile, key: OptionalFile, ca: OptionalFile
) -> None:
    """Logs a warning if kvorum's other side will reject the certificate for this purpose.

    That is no error, because Go's clients and etcd accept such a certificate.
    """
    if problem := known_problem(purpose, certificate, key, ca):
        log.warn(UNUSABLE_CERTIFICATE, file=os.fspath(certificate or ""), used_as=purpose.name, error=problem)


def known_problem(purpose: Purpose, certificate: OptionalFile, key: OptionalFile, ca: OptionalFile) -> str:
    """The known causes for which the certificate is rejected, or "". Without one, this only reads two files.

    Other failures would mean nothing: `ca` verifies the other side, which may itself trust another file.
    """
    paths = [os.fspath(file) for file in (certificate, key, ca) if file]
    if not (certificate and key and all(map(os.path.isfile, paths))):
        return ""
    chain, cas = _read(certificate), _read(ca)
    if not (causes := _causes(purpose, chain, cas)) and not has_name_constraints([*chain, *cas]):
        return ""
    problems = find_problems(purpose, certificate, key, ca)
    return "; ".join(problem for problem in problems if problem in causes or "subtree violation" in problem)


def _causes(purpose: Purpose, chain: Sequence[Fields], cas: Sequence[Fields]) -> list[str]:
    try:
        return list(dict.fromkeys(known_causes(chain, cas, purpose))) if chain else []
    except ValueError:  # the handshake reports a malformed extension
        return []


def _read(file: OptionalFile) -> list[Fields]:
    """Nothing for an unusable file, which its load reports, or for a pipe, which can be read only once."""
    with contextlib.suppress(OSError, ValueError):
        if file and Path(file).is_file():
            return list(map(read_fields, certificates_in(Path(file).read_bytes())))
    return []


def _handshake(purpose: Purpose, certificate: Path, key: Path, ca: Path | None) -> Certificate:
    """Returns the server's certificate, if that is the purpose. Raises HandshakeFailed and UnusableFile."""
    if purpose is SERVER:
        listener, dialer = server_context(certificate, key), client_context(ca=ca)
        dialer.matches_host = False
    else:  # The listener needs some certificate, and this is the only one at hand.
        listener = server_context(certificate, key, client_ca=ca, client_auth=True)
        dialer = client_context(certificate=certificate, key=key, verify=False)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialer.wrap_bio(to_client, to_server)
    server = listener.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client.getpeercert() or {}
