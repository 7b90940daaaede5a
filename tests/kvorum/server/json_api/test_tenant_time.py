"""Invariant 9: the JSON streams of a fleet convert and write an event in slices of their tenant's time."""

from itertools import pairwise

import orjson
import pytest

from kvorum import errors
from kvorum.base.tenancy.time_slices import SLICE_S, TimeSlices
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.pb.rpc_pb2 import WatchRequest, WatchResponse
from kvorum.server.json_api.call import THREAD_THRESHOLD_BYTES
from kvorum.server.json_api.fan_out import MAX_DIRECT_STREAMS
from kvorum.server.json_api.gateway import JsonGateway
from tests.fakes import Clock, pool_on
from tests.http_fake import FakeExchange, FakeStreams, ManualThread

FLEET = 2 * MAX_DIRECT_STREAMS
SLICE_MESSAGES = 8


class Site:
    """A gateway at which each written message takes an eighth of a slice."""

    def __init__(self):
        self.soon, self.exchanges = [], []
        self.thread, self.clock = ManualThread(), Clock()
        slices = TimeSlices(self.soon.append, lambda: self.written / SLICE_MESSAGES * SLICE_S)
        self._tenants = TenantInput(slices, lambda _connection: None, lambda _tenant: FLEET)
        self.service = FakeStreams(WatchRequest)
        self._gateway = JsonGateway(
            unary={},
            streams={"/etcdserverpb.Watch/Watch": self.service},
            call_later=self.clock.call_later,
            run_in_thread=self.thread.run,
            message_bytes=1000,
            pool=pool_on(),
            json=orjson,
        )

    @property
    def written(self):
        return sum(len(exchange.chunks) for exchange in self.exchanges)

    def watch(self, tenant):
        exchange = FakeExchange("POST", "/v3/watch")
        exchange.peer.session.input_share = self._tenants.move(None, tenant)
        self.exchanges.append(exchange)
        self._gateway.handle(Request(exchange))
        exchange.body(b'{"create_request":{}}', end=False)
        return self.service.stream

    def run(self):
        """Returns the number of messages that each iteration has written."""
        totals = [self.written]
        while self.soon:
            self.soon.pop(0)()
            totals.append(self.written)
        return [after - before for before, after in pairwise(totals)]


def event(number, size=1):
    return WatchResponse(watch_id=number, events=[{"kv": {"value": b"v" * size}}]).SerializeToString()


def received(exchange):
    return [int(line["result"]["watch_id"]) for line in exchange.lines if "result" in line]


def fleet_with_event(site, tenant):
    streams = [site.watch(tenant) for _ in range(FLEET)]
    for stream in streams:
        stream.send(event(1))
    return streams


@pytest.mark.parametrize("tenant", ["noisy", ""], ids=["named", "default"])
def test_event_reaches_a_fleet_in_slices_and_another_tenant_at_once(tenant):
    site = Site()
    quiet = site.watch("quiet")
    streams = fleet_with_event(site, tenant)
    assert site.written == MAX_DIRECT_STREAMS and not streams[-1].writable
    site.clock.advance(0)
    quiet.send(event(1))
    assert received(site.exchanges[0]) == [1]
    assert max(site.run()) <= SLICE_MESSAGES + 1
    assert [received(exchange) for exchange in site.exchanges] == [[1]] * (FLEET + 1)
    assert all(stream.writable for stream in streams) and ("writable",) in site.service.events
    assert not site.thread.pending


def test_few_streams_get_any_number_of_messages_at_once():
    """They would otherwise be served as slow clients are, at a third of the speed."""
    site = Site()
    streams = [site.watch("busy") for _ in range(MAX_DIRECT_STREAMS)]
    for number in (1, 2, 3):
        for stream in streams:
            stream.send(event(number))
    assert [received(exchange) for exchange in site.exchanges] == [[1, 2, 3]] * len(streams)


def test_server_without_tenants_writes_to_all_streams_at_once():
    site = Site()
    fleet_with_event(site, "")
    assert (site.written, site.soon) == (FLEET, [])


def test_waiting_message_precedes_later_ones_and_the_end_of_its_stream():
    site = Site()
    last = fleet_with_event(site, "noisy")[-1]
    last.send(event(2, THREAD_THRESHOLD_BYTES))
    last.send(event(3))
    last.end(*errors.NO_LEADER)
    site.run()
    site.thread.run_next()
    site.run()
    exchange = site.exchanges[-1]
    assert received(exchange) == [1, 2, 3]
    assert exchange.finished and "error" in exchange.lines[-1]


def test_message_for_a_client_that_has_left_is_dropped():
    site = Site()
    fleet_with_event(site, "noisy")
    site.exchanges[-1].disconnect()
    site.run()
    assert site.written == FLEET - 1
