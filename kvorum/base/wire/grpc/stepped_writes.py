"""Writes the output of many connections, each in its tenant's time, so that a fleet delays no other tenant."""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import batched
from typing import Final

from kvorum.base.tenancy.time_slices import Steps, TimeShare
from kvorum.base.wire.admission.accounts import Account
from kvorum.base.wire.admission.output import Backlog, Output
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol

STEP_CONNECTIONS: Final = 16
"""A step writes to this many connections, in 10 to 300 us each."""


def write_in_steps(protocols: list[GrpcProtocol], output: Output) -> None:
    """Writes each tenant's connections in steps of its time, and those without a tenant at once."""
    by_share = defaultdict[TimeShare | None, list[GrpcProtocol]](list)
    for protocol in protocols:
        by_share[protocol.connection.time_share].append(protocol)
    for share, own in by_share.items():
        if share is None:
            for protocol in own:
                protocol.write()
        else:
            writes = _PendingWrites(own)
            output.track(writes, 0)
            share.run(writes.steps())


class _PendingWrites:
    """The connections of one tenant that wait for their write.

    The memory pool counts their output meanwhile. Otherwise a storm of catch-ups, which is produced faster than it is
    written, would exceed the memory limit.
    """

    def __init__(self, protocols: list[GrpcProtocol]) -> None:
        self._protocols = deque(protocols)
        first = protocols[0].connection.gate.account
        self._account = Account(first.ledger, first.tenant, is_shared=True)

    def steps(self) -> Steps:
        protocols = self._protocols
        while protocols:
            for _ in range(min(STEP_CONNECTIONS, len(protocols))):
                protocols.popleft().write()
            yield

    def backlogs(self) -> Iterator[Backlog]:
        """Yields one backlog for the connections of each step, which keeps a sweep and its steps short. They wait for
        no client, so they cannot stall."""
        for protocols in batched(self._protocols, STEP_CONNECTIONS, strict=False):
            yield Backlog(self, self._account, 0, _pieces_of(protocols), drop=None)


def _pieces_of(protocols: Iterable[GrpcProtocol]) -> Iterator[bytes | memoryview]:
    for protocol in protocols:
        connection = protocol.connection
        yield from connection.out
        if connection.queued_bytes:
            for stream in connection.streams.values():
                yield from stream.queue or ()
