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

from kvorum.methods import PUT, RANGE, WATCH
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc
from kvorum.timers import CallSoon
from kvorum.wire import grpc
from kvorum.wire.head import Head
from kvorum.wire.routes import CancelReason, UnaryHandler
from kvorum.wire.server import Server
from kvorum.wire.server_calls import ServerStream
from kvorum.wire.server_connection import ServerConnection

KEY: Final = b"a"
VALUE: Final = b"x" * 256

FIRST: Final = 2**21
"""The revision of the first event. From here to 2 ** 28 each takes four bytes, so that events are written by replacing
three of them."""

TOGETHER: Final = 128
"""The number of events that differ only in the lowest revision byte."""

MARK: Final = b"\xf1\xf2\xf3"
"""A placeholder for the higher bytes of a revision."""

AT_ONCE: Final = 16

HEADER: Final = rpc.ResponseHeader(cluster_id=2**63 + 1, member_id=2**62 + 1, revision=FIRST - 1, raft_term=2)
FOUND: Final = mvcc.KeyValue(key=KEY, value=VALUE, create_revision=2, mod_revision=FIRST - 1, version=FIRST - 2)
UNARY: Final = {
    PUT: rpc.PutResponse(header=HEADER).SerializeToString(),
    RANGE: rpc.RangeResponse(header=HEADER, kvs=[FOUND], count=1).SerializeToString(),
}


class StubResponses:
    """Responses to unary calls, `AT_ONCE` per write, so that a client with many calls in flight need not wait for all
    of them."""

    def __init__(self, call_soon: CallSoon) -> None:
        self._call_soon = call_soon
        self._due: list[tuple[ServerConnection, int, bytes]] = []
        self.flush: Callable[[], None] = lambda: None

    def constant(self, answer: bytes) -> UnaryHandler:
        """A handler with a fixed response."""

        def reply(connection: ServerConnection, stream_id: int, _head: Head, _message: bytes) -> None:
            if not self._due:
                self._call_soon(self._reply)
            self._due.append((connection, stream_id, answer))

        return reply

    def _reply(self) -> None:
        due, self._due = self._due, []
        for place, (connection, stream_id, answer) in enumerate(due, 1):
            connection.reply(stream_id, answer)
            if place % AT_ONCE == 0:
                self.flush()
        self.flush()


def _event(low: int) -> bytes:
    """A reply with one event, all but the higher bytes of its revision."""
    at = int.from_bytes(MARK, "little")
    revision = low | (at & 0x7F) << 7 | (at >> 8 & 0x7F) << 14 | (at >> 16 & 0x7F) << 21
    item = mvcc.KeyValue(key=KEY, value=VALUE, create_revision=2, mod_revision=revision, version=5)
    made = rpc.WatchResponse(header=HEADER, events=[mvcc.Event(kv=item)]).SerializeToString()
    place = made.index(bytes((low | 0x80, MARK[0], MARK[1], MARK[2] & 0x7F))) + 1
    return grpc.frame(made[:place] + MARK + made[place + len(MARK) :])


EVENTS: Final = b"".join(map(_event, range(TOGETHER)))


def events_from(revision: int) -> bytes:
    """The replies of `TOGETHER` revisions, framed."""
    high = revision // TOGETHER
    return EVENTS.replace(MARK, bytes((high & 0x7F | 0x80, high >> 7 & 0x7F | 0x80, high >> 14)))


class Events:
    """A watch stream that sends put events for as long as the client reads them."""

    def __init__(self, stream: ServerStream) -> None:
        self._stream = stream
        self._revision = 0

    def on_message(self, message: bytes) -> None:
        """The first message starts the events; later ones are ignored."""
        if not self._revision:
            asked = rpc.WatchRequest.FromString(message).create_request.start_revision
            self._revision = max(FIRST, asked - asked % TOGETHER)
            self._stream.send(rpc.WatchResponse(header=HEADER, created=True).SerializeToString())
            self.on_writable()

    def on_writable(self) -> None:
        while self._stream.writable:
            self._stream.send_framed(events_from(self._revision), TOGETHER)
            self._revision += TOGETHER

    def on_half_close(self) -> None:
        self._stream.end()

    def on_cancel(self, reason: CancelReason) -> None:
        """There is no state to release."""


async def serve() -> None:
    """Serves until standard input closes."""
    loop = asyncio.get_running_loop()
    answers = StubResponses(loop.call_soon)
    server = Server(
        unary={path: answers.constant(answer) for path, answer in UNARY.items()},
        streams={WATCH: lambda stream, _head: Events(stream)},
    )
    answers.flush = server.flush
    listener = await loop.create_server(server.protocol_factory, "127.0.0.1", 0)
    print(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}", flush=True)
    await loop.run_in_executor(None, sys.stdin.read)
    listener.close()
    await server.shutdown(0)


@contextlib.contextmanager
def ready_answers() -> Iterator[str]:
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
