"""kvorum's extension of LeaseKeepAlive, with which a proxy renews the leases of many callers on one stream.

The stream's own token is PER_RENEWAL_TOKEN. Each request has its caller's token, and a renewal that this token does not
authorize gets an error in its response (`relay.proto`).

A proxy also numbers its renewals, with or without tokens. A member responds to each of these as soon as it can, so that
one caller's renewal, which may wait for a parked request, does not delay the others'. If it times out
meanwhile, it gets an error in its response too.

No negotiation is needed: a server without the extension rejects the stream's token wherever it would check one, and it
ignores the numbers and responds in order.
"""

from __future__ import annotations

from typing import Final

from kvorum.pb.relay_pb2 import RelayedRenewalResponse

PER_RENEWAL_TOKEN: Final = "per-renewal"

FORWARDED_NAME: Final = "\0"
"""With this prefix, a request has a forwarded name in place of a token. No header can carry that character, so no
client can send such a token through a proxy."""

MAX_TOKEN_BYTES: Final = 4096
"""A member rejects a longer token in a renewal, so a proxy sends it as the metadata of a stream of its own."""


def encode_error(lease_id: int, code: int, text: str) -> bytes:
    return RelayedRenewalResponse(ID=lease_id, TTL=-1, error_code=code, error_message=text).SerializeToString()


def with_number(response: bytes, number: int) -> bytes:
    return response + RelayedRenewalResponse(number=number).SerializeToString()
