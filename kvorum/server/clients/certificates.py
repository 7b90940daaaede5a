"""Reports the connected clients whose certificates need attention, in a process's status and its metrics."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import Final

from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.server import Server
from kvorum.base.wire.tls.issuers import Issuers, TrustedCas
from kvorum.pb.clients_pb2 import ClientSample, ServerProcess
from kvorum.server.clients.merge import MAX_NAMED_CLIENTS, MAX_STATUS_BYTES, printable

MAX_UNTRUSTED_PROXIES: Final = 1024
MAX_SECRET_CAS: Final = 8

_RESERVED_BYTES: Final = 192
"""The part of a status that stays free for a proxy's certificate, and for a query's matches or its error."""


class ClientCertificates:
    """A view of these servers' connections. `context` is the TLS context for the next handshake."""

    def __init__(self, servers: Sequence[Server], context: ssl.SSLContext | None) -> None:
        self._servers = servers
        self._trusted: TrustedCas | None = getattr(context, "trusted_cas", None)

    def has_old_ca(self, peer: Peer) -> bool:
        """Whether the client's CA is no longer trusted, or is being replaced by a rotation."""
        return peer.issuers is not None and (self._is_untrusted(peer.issuers) or self._is_outgoing(peer.issuers))

    def add_to(self, status: ServerProcess) -> None:
        """A proxy's connection outlasts a renewal, so it is not counted; the proxy reports its current certificate."""
        status.secret_cas[:] = self._trusted.secret_cas[:MAX_SECRET_CAS] if self._trusted else ()
        expiries = [server.expiring_clients.root_expires_s(time.time()) for server in self._servers]
        status.root_expires_s = min(filter(None, expiries), default=0)
        for peers in self._by_issuer(self._is_untrusted):
            _add_sample(status, status.untrusted, peers)
        for peers in self._by_issuer(self._is_outgoing):
            _add_sample(status, status.outgoing_ca, peers)
        for state, peers in self._by_expiry():
            _add_sample(status, status.expiring if state == "expiring" else status.expired, peers)
        if not status.address:  # A proxy's status is short, and other proxies do not connect to it.
            proxies = (peer for peers in self._by_issuer(self._is_untrusted, are_proxies=True) for peer in peers)
            digests = {peer.certificate for peer in proxies if peer.certificate}
            status.untrusted_proxies[:] = sorted(digests)[:MAX_UNTRUSTED_PROXIES]

    def metrics(self) -> MetricValues:
        name = "kvorum_client_certificate_expiry_connections"
        by_state = sum_metrics({name: [[[state], len(peers)]]} for state, peers in self._by_expiry())
        return by_state | {"kvorum_client_untrusted_connections": sum(map(len, self._by_issuer(self._is_untrusted)))}

    def _is_untrusted(self, issuers: Issuers) -> bool:
        return self._trusted is not None and not self._trusted.trusts(issuers)

    def _is_outgoing(self, issuers: Issuers) -> bool:
        return self._trusted is not None and self._trusted.will_drop(issuers)

    def _by_issuer(
        self, matches: Callable[[Issuers], bool], *, are_proxies: bool = False
    ) -> Iterator[Collection[Peer]]:
        for server in self._servers:
            for (issuers, is_proxy), peers in server.clients_by_issuer.groups.items():
                if is_proxy == are_proxies and matches(issuers):
                    yield peers

    def _by_expiry(self) -> list[tuple[str, Collection[Peer]]]:
        return [item for server in self._servers for item in server.expiring_clients.by_state(time.time()).items()]


def _add_sample(status: ServerProcess, sample: ClientSample, peers: Collection[Peer]) -> None:
    if not peers:
        return
    sample.count += len(peers)
    for peer in islice(peers, MAX_NAMED_CLIENTS - len(sample.names)):
        sample.names.append(printable(f"{peer.common_name or 'a client'} at {peer.address}"))
        if status.ByteSize() > MAX_STATUS_BYTES - _RESERVED_BYTES:
            del sample.names[-1]
