"""An audit log without a thread, and calls that pass through its wrappers."""

import json
from types import SimpleNamespace

from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.peer import Peer
from kvorum.server.audit.calls import Auditor
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.settings import AuditSettings

CLIENT = Peer("10.0.0.1:5000", "app", is_grpc=True)


class Call(CallbackCall):
    """A call whose client has left."""

    is_closed = True
    reply_piece = CallbackCall.report_piece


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
        """The call that the handler gets."""
        calls = []
        message = request if isinstance(request, bytes) else request.SerializeToString()
        handler = self.wrap_unary({method: lambda call, *_: calls.append(call)})[method]
        handler(Call(lambda _: None, peer=CLIENT), SimpleNamespace(path=method), message)
        return calls[0]

    def call(self, method, request, outcome=b""):
        """`outcome` is a response or a Status."""
        call = self.begin(method, request)
        if isinstance(outcome, tuple):
            call.fail(*outcome)
        else:
            call.reply(outcome if isinstance(outcome, bytes) else outcome.SerializeToString())

    def lines(self):
        self.log.flush()
        return [json.loads(line) for line in self.path.read_text().splitlines()]
