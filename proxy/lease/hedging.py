"""Sends renewals that have no response to a second member, so that a short lease outlasts a failover.

Renewing twice is harmless. Only a successful response is used: the second member may lack a token or lag behind, so
errors and unknown leases are left to the member in use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields
from kvorum.pb.relay_pb2 import RelayedRenewalResponse
from kvorum.proxy.lease.encoding import encode_renewal
from kvorum.proxy.lease.renewals import Renewal, id_of

HEDGE_AFTER_S: Final = 0.5
HEDGE_CHECK_S: Final = 0.25
HEDGE_TIMEOUT_S: Final = 1.5

MAX_HEDGED: Final = 2000
"""Renewals in a hedge. Each upstream stream has one hedge at a time, which bounds the extra load on a slow leader."""

OpenElsewhere = Callable[[str, CallHandler, Fields, float], ClientStream | None]
"""See `Upstream.open_elsewhere`."""


class Hedge:
    """The copies of renewals on one stream, which are all sent at once."""

    def __init__(self, renewals: list[Renewal], on_renewed: Callable[[Renewal, RelayedRenewalResponse], None]) -> None:
        self._pending = dict(enumerate(renewals, 1))
        self._on_renewed = on_renewed

    def send(self, stream: ClientStream) -> None:
        stream.send_framed(b"".join([encode_renewal(key, number) for number, (key, _) in self._pending.items()]))
        stream.half_close()

    def on_message(self, message: bytes) -> None:
        try:
            response = RelayedRenewalResponse.FromString(message)
        except DecodeError:
            self._pending.clear()  # later responses cannot be matched to their requests
            return
        renewal = self._pending.pop(response.number or next(iter(self._pending), 0), None)
        if renewal is not None and id_of(renewal[0]) == response.ID and response.TTL > 0:
            response.ClearField("number")
            self._on_renewed(renewal, response)
