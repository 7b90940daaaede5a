"""An audit log without a thread, and calls that pass through its wrappers."""

import json
from types import SimpleNamespace

from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import Sink
from kvorum.server.audit.calls import Auditor
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.settings import AuditSettings


class Client(Sink):
    """A connection whose client has left: it accepts no response."""

    peer = Peer("10.0.0.1:5000", "app", is_grpc=True)

    def reply(self, _token, _message):
        return False

    def fail(self, _token, _code, _text):
        return False

    def reply_piece(self, _token, _piece, _is_last):
        pass


class Log(Auditor):
    def __init__(self, path, **settings):
        self.path, self.messages = path, []
        logger = Logger(
            (lambda _level, line: self.messages.append(json.loads(line)["msg"]),), Level.INFO, LogFormat.JSON
        )
        super().__init__(AuditLog(AuditSettings(str(path), **settings), "member", "m1", logger))

    def identify(self, call, _connection, _head):
        call.user = "alice"

    def begin(self, method, request):
        """The sink that the handler gets."""
        sinks = []
        message = request if isinstance(request, bytes) else request.SerializeToString()
        handler = self.wrap_unary({method: lambda sink, *_: sinks.append(sink)})[method]
        handler(Client(), 1, SimpleNamespace(path=method), message)
        return sinks[0]

    def call(self, method, request, outcome=b""):
        """`outcome` is a response or a Status."""
        sink = self.begin(method, request)
        if isinstance(outcome, tuple):
            sink.fail(1, *outcome)
        else:
            sink.reply(1, outcome if isinstance(outcome, bytes) else outcome.SerializeToString())

    def lines(self):
        self.log.flush()
        return [json.loads(line) for line in self.path.read_text().splitlines()]
