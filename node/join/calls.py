"""Sends and serves the gRPC calls of --join, for a waiting member and for the raft process."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.calls import RpcError
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import ApiError, Code
from kvorum.node.config import PeerTls
from kvorum.node.join.waiting import CERTIFICATE_HINT, JOIN_REQUEST, JOIN_SEND, JOIN_UPLOAD, Call
from kvorum.node.raft.peers.channel import CONNECT_TIMEOUT_S, peer_channel
from kvorum.pb.join_pb2 import JoinResponse, JoinStatus

TIMEOUT_S: Final = CONNECT_TIMEOUT_S + 1
"""For one call. The leader calls back before it responds to a request for admission, so that gets twice as long."""

UPLOAD_TIMEOUT_S: Final = 60.0
"""A part of a snapshot gets this much longer."""

MAX_REQUEST_BYTES: Final = 32 << 10
MAX_IN_FLIGHT: Final = 32
"""Limit on the requests that a member serves at once. Each one may open connections to other members."""


async def send_all(calls: Iterable[Call], tls: PeerTls, context: ssl.SSLContext) -> list[Any]:
    """Each call's response, or its error as text. A new connection for each reaches its URL's current owner."""
    return await asyncio.gather(*(_send(call, tls, context) for call in calls))


def _timeout_s(method: str) -> float:
    if method == JOIN_REQUEST:
        return 2 * TIMEOUT_S
    if method in (JOIN_UPLOAD, JOIN_SEND):
        return TIMEOUT_S + UPLOAD_TIMEOUT_S
    return TIMEOUT_S


async def _send(call: Call, tls: PeerTls, context: ssl.SSLContext) -> JoinResponse | JoinStatus | str:
    is_request = call.method == JOIN_REQUEST
    try:
        channel = peer_channel(call.url, tls, context=context)
    except (ValueError, OSError) as error:
        return str(error)
    try:
        reply = await channel.unary(call.method, call.request.SerializeToString(), None, _timeout_s(call.method))
        return JoinResponse.FromString(reply) if is_request else JoinStatus.FromString(reply)
    except DecodeError:
        return "the response is malformed"
    except RpcError as error:
        return _explain(error.code, error.text)
    finally:
        await channel.close()


def _explain(code: int, text: str) -> str:
    if code == Code.UNIMPLEMENTED:
        return "it does not run with --join, or this is not its peer port"
    if "certificate" in text.lower() or "unknown ca" in text.lower():
        return f"{text} {CERTIFICATE_HINT}"
    return text


class Handlers:
    """Runs coroutines as unary handlers. `fail` receives any exception but ApiError, which fails only the call."""

    def __init__(self, fail: Callable[[BaseException], object]) -> None:
        self._fail = fail
        self.tasks: set[asyncio.Task[None]] = set()

    def unary(
        self,
        request_type: type[Message],
        serve: Callable[[Any, str | None], Awaitable[Message]],
        max_bytes: int = MAX_REQUEST_BYTES,
    ) -> UnaryHandler:
        """`serve` takes the request and the common name of the caller's certificate."""

        async def respond(call: ServerCall, message: bytes) -> None:
            try:
                response = await serve(request_type.FromString(message), call.peer.common_name)
            except DecodeError:
                call.fail(Code.INVALID_ARGUMENT, "kvorum: the request is malformed")
            except ApiError as error:
                call.fail(*error.status)
            except Exception as error:
                self._fail(error)
            else:
                call.reply(response.SerializeToString())

        def handle(call: ServerCall, _head: Head, message: bytes) -> None:
            if len(message) > max_bytes or len(self.tasks) >= MAX_IN_FLIGHT:
                call.fail(Code.RESOURCE_EXHAUSTED, "kvorum: too many or too large requests for --join")
                return
            task = asyncio.create_task(respond(call, message))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

        return handle

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
