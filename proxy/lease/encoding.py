"""Encodes the renewals of an upstream stream, singly or in batches (`relayed_renewals.py`). This module is pure."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from typing import Final

from kvorum.base.protocol.relayed_renewals import MAX_BATCH_BYTES, MAX_BATCH_RENEWALS
from kvorum.base.wire.grpc import codec
from kvorum.pb.relay_pb2 import RelayedRenewalRequest
from kvorum.proxy.lease.renewals import LeaseKey, id_of

MIN_BATCH_RENEWALS: Final = 2
"""A single renewal costs a member less than a batch of one."""

_BATCH_OVERHEAD_BYTES: Final = 16
"""The first number, and the tag and length of the IDs."""

_RENEWAL_OVERHEAD_BYTES: Final = 12
"""The ID, and the tag and length of the token."""


def _token_of(key: LeaseKey) -> bytes:
    return b"" if isinstance(key, int) else key[1].encode()


def encode_renewal(key: LeaseKey, number: int, *, offers_batches: bool = False) -> bytes:
    """Returns a framed request."""
    request = RelayedRenewalRequest(ID=id_of(key), token=_token_of(key), number=number, offers_batches=offers_batches)
    return codec.frame(request.SerializeToString())


class _Batches(Enum):
    NOT_OFFERED = auto()
    OFFERED = auto()
    ACCEPTED = auto()


class RenewalEncoder:
    """The encoder of one stream. It offers batches with the first renewal, and uses them once they are accepted."""

    def __init__(self) -> None:
        self._batches = _Batches.NOT_OFFERED

    def on_accepted(self) -> None:
        self._batches = _Batches.ACCEPTED

    def encode(self, keys: list[LeaseKey], first_number: int) -> bytes:
        """Returns the framed requests for renewals with consecutive numbers. Either all have a token, or none."""
        requests = []
        number = first_number
        for group in _split(keys):
            if self._batches is _Batches.ACCEPTED and len(group) >= MIN_BATCH_RENEWALS:
                requests.append(_encode_batch(group, number))
            else:
                requests += [self._encode_single(key, own_number) for own_number, key in enumerate(group, number)]
            number += len(group)
        return b"".join(requests)

    def _encode_single(self, key: LeaseKey, number: int) -> bytes:
        is_first = self._batches is _Batches.NOT_OFFERED
        if is_first:
            self._batches = _Batches.OFFERED
        return encode_renewal(key, number, offers_batches=is_first)


def _split(keys: list[LeaseKey]) -> Iterator[list[LeaseKey]]:
    """Divides renewals into batches within a member's limits."""
    batch: list[LeaseKey] = []
    batch_bytes = _BATCH_OVERHEAD_BYTES
    for key in keys:
        size_bytes = _RENEWAL_OVERHEAD_BYTES + len(_token_of(key))
        if len(batch) == MAX_BATCH_RENEWALS or batch_bytes + size_bytes > MAX_BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = _BATCH_OVERHEAD_BYTES
        batch.append(key)
        batch_bytes += size_bytes
    if batch:
        yield batch


def _encode_batch(keys: list[LeaseKey], first_number: int) -> bytes:
    batch = RelayedRenewalRequest(number=first_number, batch_ids=map(id_of, keys))
    if not isinstance(keys[0], int):
        batch.batch_tokens.extend(map(_token_of, keys))
    return codec.frame(batch.SerializeToString())
