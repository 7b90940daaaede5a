"""The listeners of a member that serves no clients, because it is waiting or a witness.

Every call fails, as `rejections.py` describes. The member is live but not ready, so that an orchestrator does not
restart it.
"""

import asyncio
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import orjson

from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import ROUTES
from kvorum.base.protocol.limits import WAITING_HEADER
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.exchange import JSON, TEXT, Exchange, Request
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.routes import StreamOpen, UnaryHandler
from kvorum.base.wire.server import Server
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from kvorum.errors import MEMBER_WAITING, Code
from kvorum.node import tls
from kvorum.node.config import Config
from kvorum.node.join import rejections
from kvorum.node.links.stats import SERIES
from kvorum.node.processes.child import Listener, ListenerKind

SHUTDOWN_S: Final = 0.5
LIMITS: Final = ServerLimits(message_bytes=2 << 20, connections=1024)

_METRIC: Final = "kvorum_member_waiting"


class WaitingPorts:
    def __init__(self, config: Config, reason: Callable[[], str], log: Logger) -> None:
        self._config = config
        self._reason = reason
        self._log = log
        self._rejections = RejectionLog(log, "rejected connection while waiting", time.monotonic)
        self._acceptors: list[Acceptor] = []
        self._servers: list[Server] = []

    def open(self, listeners: Sequence[Listener], unary: Mapping[str, UnaryHandler], peers: Server | None) -> None:
        """`unary` are the calls that clients may make nevertheless. `peers` serves the peer listeners, if any."""
        # A stream is rejected at its headers, so unary methods are served as streams too and no body is read.
        paths = [path for paths in methods.BY_SERVICE.values() for path in paths if path not in unary]
        named_paths = [ROUTES + path for path in paths]
        streams: dict[str, StreamOpen] = dict.fromkeys([*paths, *named_paths], self._reject_unary)
        for path in (*methods.STREAMING, *(ROUTES + path for path in methods.STREAMING)):
            streams[path] = self.reject_stream
        clients = Server(unary=unary, streams=streams, limits=LIMITS, http1=self, http2=self, is_ready=lambda: False)
        servers = {ListenerKind.METRICS: Server(unary={}, streams={}, http1=self)}
        if peers is not None:
            servers[ListenerKind.PEERS] = peers
        self._servers = [clients, *servers.values()]
        for fd in dict.fromkeys(listener.fd for listener in listeners):
            sharing = [listener for listener in listeners if listener.fd == fd]
            self._acceptors.append(self._accept(sharing, servers.get(sharing[0].serves, clients)))

    def stop_accepting(self) -> None:
        while self._acceptors:
            self._acceptors.pop().close()

    async def close(self) -> None:
        self.stop_accepting()
        await asyncio.gather(*(server.shutdown(SHUTDOWN_S) for server in self._servers))

    def _accept(self, listeners: Sequence[Listener], server: Server) -> Acceptor:
        """Serves a copy of the socket, which keeps listening for the member's processes."""
        secure = None
        if any(listener.is_secure for listener in listeners):
            is_for_peers = listeners[0].serves is ListenerKind.PEERS
            settings = self._config.peer_tls if is_for_peers else self._config.client_tls
            assert settings is not None, "a secure listener without TLS settings"
            pings = None if is_for_peers else server.ping_protocol_factory
            contexts = tls.reloading_server_context(settings, self._log)
            secure = Tls(contexts, server.protocol_factory, self._rejections, pings)
        plain = None if all(listener.is_secure for listener in listeners) else server.protocol_factory
        return Acceptor(socket.socket(fileno=os.dup(listeners[0].fd)), self._log, plain=plain, tls=secure)

    @property
    def _text(self) -> str:
        return MEMBER_WAITING + self._reason()

    def reject_call(self, call: ServerCall, _head: object, _message: bytes) -> None:
        call.fail(Code.UNAVAILABLE, self._text)

    def reject_stream(self, stream: ServerStream, head: Head) -> None:
        rejections.reject_stream(stream, head, self._reason())

    def _reject_unary(self, stream: ServerStream, head: Head) -> None:
        stream.end(*rejections.waiting_status(head, self._reason()))

    def handle(self, exchange: Exchange) -> None:
        request = Request(exchange)
        if request.path.startswith("/livez"):
            request.text(200, "ok\n")
        elif request.path == "/metrics":
            request.text(200, f"# HELP {_METRIC} {SERIES[_METRIC].help}\n# TYPE {_METRIC} gauge\n{_METRIC} 1\n")
        elif request.path == "/health":
            request.respond(503, (TEXT,), orjson.dumps({"health": "false", "reason": self._text}) + b"\n")
        elif request.path.startswith(("/v2/", "/v3")):  # as the JSON gateway's errors, which clients fail over on
            body = orjson.dumps({"code": int(Code.UNAVAILABLE), "message": self._text})
            request.respond(503, (JSON, (WAITING_HEADER.encode(), b"true")), body)
        else:
            request.text(503, self._text + "\n")
