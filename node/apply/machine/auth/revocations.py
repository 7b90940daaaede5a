"""The revoked certificates and names. Fronts and proxies enforce them, so they decide no other request's result."""

from __future__ import annotations

from typing import Final

from kvorum.base.protocol.identities import EXPIRY_MARGIN_S, MAX_REVOKED
from kvorum.base.tenancy.tenant_settings import full_list_error, revoked_names_error
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.operator_pb2 import EditRevocationsRequest, Identities, RevokeRequest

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
        raise ApiError(Status(Code.FAILED_PRECONDITION, f"kvorum: {full_list_error('cluster', MAX_REVOKED)}"))
    after = Identities(enabled=True, revoked_certificates=entries.values(), revoked_names=before.revoked_names)
    after.DiscardUnknownFields()
    return after


def with_edits(before: Identities, request: EditRevocationsRequest) -> Identities:
    """Lifting a revocation that does not exist is no error, so that a request can be retried. Raises ApiError."""
    names = sorted({*before.revoked_names, *request.revoke_names}.difference(request.unrevoke_names))
    # The stored names are valid, and checking thousands again would delay other requests.
    if error := revoked_names_error(names if len(names) > MAX_REVOKED else request.revoke_names, MAX_REVOKED):
        raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: {error}"))
    lifted = set(request.unrevoke_digests)
    entries = [entry for entry in before.revoked_certificates if entry.digest not in lifted]
    return Identities(enabled=True, revoked_certificates=entries, revoked_names=names)
