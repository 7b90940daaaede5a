"""A Range handler over a sorted list of keys, for the console's queries."""

from bisect import bisect_left

from kvorum.base.wire.peer import NO_PEER
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.server.console.reader import Reader

REVISION = 77


class FakeRange:
    """`failures` has the statuses of the next calls."""

    def __init__(self, values):
        self.items = [KeyValue(key=key, value=value, mod_revision=2) for key, value in sorted(values.items())]
        self._keys = [item.key for item in self.items]
        self.requests = []
        self.failures = []
        self.cancelled = 0

    def reader(self):
        return Reader(self.handle, None, NO_PEER)

    def handle(self, call, head, message):
        request = RangeRequest.FromString(message)
        self.requests.append(request)
        if self.failures:
            call.fail(*self.failures.pop(0))
            return
        start = bisect_left(self._keys, request.key)
        end = len(self._keys) if request.range_end == b"\0" else bisect_left(self._keys, request.range_end)
        stop = min(end, start + request.limit)
        items = self.items[start:stop]
        if request.sort_target == RangeRequest.CREATE:
            items = sorted(self.items[start:end], key=lambda item: item.create_revision)[: request.limit]
        response = RangeResponse(header={"revision": REVISION}, kvs=items, more=stop < end, count=end - start)
        call.on_abandon(self._on_cancel)
        if not call.begin_reply(response.ByteSize()):
            call.reply(response.SerializeToString())

    def _on_cancel(self):
        self.cancelled += 1
