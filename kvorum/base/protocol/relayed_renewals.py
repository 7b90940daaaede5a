"""kvorum's extension of LeaseKeepAlive, with which a proxy renews the leases of many callers on one stream.

The stream's own token is PER_RENEWAL_TOKEN. Each request has its caller's token, and a renewal that this token does not
authorize gets an error in its response (`relay.proto`).

A proxy also numbers its renewals, with or without tokens. A member responds to each of these as soon as it can, so that
one caller's renewal, which may wait for a parked request, does not delay the others'. If it times out
meanwhile, it gets an error in its response too.

None of that is negotiated: a server without the extension rejects the stream's token wherever it would check one, and
it ignores the numbers and responds in order.

Only *batches* are negotiated, per stream, because such a server would take one for a renewal of lease 0. The proxy
offers them with its first renewal, and sends single renewals until the member has accepted. A batch is a short form of
numbered renewals. Those that succeed immediately share a response, and each of the others gets its own.
"""

from __future__ import annotations

from typing import Final

from kvorum.pb.relay_pb2 import RelayedRenewalRequest, RelayedRenewalResponse

PER_RENEWAL_TOKEN: Final = "per-renewal"

FORWARDED_NAME: Final = "\0"
"""With this prefix, a request has a forwarded name in place of a token. No header can carry that character, so no
client can send such a token through a proxy."""

MAX_TOKEN_BYTES: Final = 4096
"""A member rejects a longer token in a renewal, so a proxy sends it as the metadata of a stream of its own."""

MAX_BATCH_RENEWALS: Final = 250
"""The apply process authorizes and renews this many in about a millisecond."""

MAX_BATCH_BYTES: Final = 16 << 10
"""A message of this size never waits for a member's memory pool."""

ACCEPTS_BATCHES: Final = RelayedRenewalResponse(accepts_batches=True).SerializeToString()

_MAX_NUMBER: Final = (1 << 64) - 1


def check_batch(batch: RelayedRenewalRequest, size_bytes: int, *, is_relaying: bool) -> None:
    """Raises ValueError if the batch is malformed or too large. `is_relaying`: its stream has PER_RENEWAL_TOKEN."""
    count = len(batch.batch_ids)
    if count > MAX_BATCH_RENEWALS or size_bytes > MAX_BATCH_BYTES:
        raise ValueError(f"it exceeds {MAX_BATCH_RENEWALS} leases or {MAX_BATCH_BYTES} bytes")
    if not 0 < batch.number <= _MAX_NUMBER - count:
        raise ValueError("its numbers are out of range")
    if is_relaying and len(batch.batch_tokens) != count:
        raise ValueError("it needs one token for each lease")


def encode_error(lease_id: int, code: int, text: str) -> bytes:
    return RelayedRenewalResponse(ID=lease_id, TTL=-1, error_code=code, error_message=text).SerializeToString()


def with_number(response: bytes, number: int) -> bytes:
    return response + RelayedRenewalResponse(number=number).SerializeToString()
