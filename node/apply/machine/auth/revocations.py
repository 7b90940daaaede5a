"""The list of revoked certificates. Fronts and proxies enforce it, so it decides the result of no other request."""

from __future__ import annotations

from typing import Final

from kvorum.base.protocol.identities import EXPIRY_MARGIN_S, MAX_REVOKED
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.operator_pb2 import Identities, RevokeRequest

_DIGEST_BYTES: Final = 32
_MAX_TEXT_BYTES: Final = 128


def with_revocations(before: Identities, request: RevokeRequest) -> Identities:
    """Adds the request's certificates, and deletes the expired entries. Raises ApiError."""
    cutoff_s = request.now_s - EXPIRY_MARGIN_S
    entries = {entry.digest: entry for entry in before.revoked_certificates if not 0 < entry.expires_s < cutoff_s}
    for entry in request.certificates:
        text_bytes = len(entry.name.encode()) + len(entry.serial_number.encode())
        if len(entry.digest) != _DIGEST_BYTES or text_bytes > _MAX_TEXT_BYTES:
            text = f"kvorum: a revocation has a SHA-256 digest, and at most {_MAX_TEXT_BYTES} bytes of text"
            raise ApiError(Status(Code.INVALID_ARGUMENT, text))
        entries.setdefault(entry.digest, entry)
    if len(entries) > MAX_REVOKED:
        text = f"kvorum: a cluster has at most {MAX_REVOKED} revoked certificates; rotate the cluster secret or the CA"
        raise ApiError(Status(Code.FAILED_PRECONDITION, text))
    after = Identities(enabled=True, revoked_certificates=entries.values())
    after.DiscardUnknownFields()
    return after
