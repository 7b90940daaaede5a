"""A stub server with canned responses: python -m loadtest.generators.stub_server

It lets a benchmark isolate the client: a get or put costs the server a few microseconds, and events are sent as fast as
they are read, one per message. It prints its address, and exits when its standard input closes.
"""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Final

import uvloop

from kvorum.base.protocol.methods import PUT, RANGE, WATCH
from kvorum.base.timers import CallSoon
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import CancelReason, UnaryHandler
from kvorum.base.wire.server import Server
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

KEY: Final = b"a"
VALUE: Final = b"x" * 256

FIRST_REVISION: Final = 2**21
"""The revision of the first event. From here to 2 ** 28 each takes four bytes, so that events are written by replacing
three of them."""

EVENTS_PER_BLOCK: Final = 128
"""The number of events that differ only in the lowest revision byte."""

PLACEHOLDER: Final = b"\xf1\xf2\xf3"
"""A placeholder for the higher bytes of a revision."""

RESPONSES_PER_WRITE: Final = 16

HEADER: Final = rpc.ResponseHeader(cluster_id=2**63 + 1, member_id=2**62 + 1, revision=FIRST_REVISION - 1, raft_term=2)
STORED_KV: Final = mvcc.KeyValue(
    key=KEY, value=VALUE, create_revision=2, mod_revision=FIRST_REVISION - 1, version=FIRST_REVISION - 2
)
UNARY: Final = {
    PUT: rpc.PutResponse(header=HEADER).SerializeToString(),
    RANGE: rpc.RangeResponse(header=HEADER, kvs=[STORED_KV], count=1).SerializeToString(),
}


class StubResponses:
    """Responses to unary calls, `RESPONSES_PER_WRITE` per write, so that a client with many calls in flight need not
    wait for all of them."""

    def __init__(self, call_soon: CallSoon) -> None:
        self._call_soon = call_soon
        self._pending: list[tuple[ServerCall, bytes]] = []
        self.flush: Callable[[], None] = lambda: None

    def constant_handler(self, response: bytes) -> UnaryHandler:

        def reply(call: ServerCall, _head: Head, _message: bytes) -> None:
            if not self._pending:
                self._call_soon(self._send_pending)
            self._pending.append((call, response))

        return reply

    def _send_pending(self) -> None:
        pending, self._pending = self._pending, []
        for count, (call, response) in enumerate(pending, 1):
            call.reply(response)
            if count % RESPONSES_PER_WRITE == 0:
                self.flush()
        self.flush()


def _event(low: int) -> bytes:
    """A reply with one event, all but the higher bytes of its revision."""
    high_bytes = int.from_bytes(PLACEHOLDER, "little")
    revision = low | (high_bytes & 0x7F) << 7 | (high_bytes >> 8 & 0x7F) << 14 | (high_bytes >> 16 & 0x7F) << 21
    item = mvcc.KeyValue(key=KEY, value=VALUE, create_revision=2, mod_revision=revision, version=5)
    serialized = rpc.WatchResponse(header=HEADER, events=[mvcc.Event(kv=item)]).SerializeToString()
    offset = serialized.index(bytes((low | 0x80, PLACEHOLDER[0], PLACEHOLDER[1], PLACEHOLDER[2] & 0x7F))) + 1
    return codec.frame(serialized[:offset] + PLACEHOLDER + serialized[offset + len(PLACEHOLDER) :])


EVENTS: Final = b"".join(map(_event, range(EVENTS_PER_BLOCK)))


def events_from(revision: int) -> bytes:
    """The replies of `EVENTS_PER_BLOCK` revisions, framed."""
    high = revision // EVENTS_PER_BLOCK
    return EVENTS.replace(PLACEHOLDER, bytes((high & 0x7F | 0x80, high >> 7 & 0x7F | 0x80, high >> 14)))


class EventStream:
    """A watch stream that sends put events for as long as the client reads them."""

    def __init__(self, stream: ServerStream) -> None:
        self._stream = stream
        self._revision = 0

    def on_message(self, message: bytes) -> None:
        """The first message starts the events; later ones are ignored."""
        if not self._revision:
            start_revision = rpc.WatchRequest.FromString(message).create_request.start_revision
            self._revision = max(FIRST_REVISION, start_revision - start_revision % EVENTS_PER_BLOCK)
            self._stream.send(rpc.WatchResponse(header=HEADER, created=True).SerializeToString())
            self.on_writable()

    def on_writable(self) -> None:
        while self._stream.writable:
            self._stream.send_framed(events_from(self._revision), EVENTS_PER_BLOCK)
            self._revision += EVENTS_PER_BLOCK

    def on_half_close(self) -> None:
        self._stream.end()

    def on_cancel(self, reason: CancelReason) -> None:
        """There is no state to release."""


async def serve() -> None:
    loop = asyncio.get_running_loop()
    responses = StubResponses(loop.call_soon)
    server = Server(
        unary={path: responses.constant_handler(response) for path, response in UNARY.items()},
        streams={WATCH: lambda stream, _head: EventStream(stream)},
    )
    responses.flush = server.flush
    listener = await loop.create_server(server.protocol_factory, "127.0.0.1", 0)
    print(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}", flush=True)
    await loop.run_in_executor(None, sys.stdin.read)
    listener.close()
    await server.shutdown(0)


@contextlib.contextmanager
def running_stub_server() -> Iterator[str]:
    """Runs the stub server in a subprocess and yields its address."""
    command = [sys.executable, "-m", "loadtest.generators.stub_server"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.stdin.close()


if __name__ == "__main__":
    uvloop.run(serve())
