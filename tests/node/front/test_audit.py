"""The audit records of operators' requests."""

from types import SimpleNamespace

import pytest

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.call import ServerCall
from kvorum.node.front.keyspaces.audit import OperatorLog
from kvorum.node.front.keyspaces.operators import OperatorAuth
from kvorum.node.links.requests import USER, Op
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, Description

HEAD = SimpleNamespace(metadata={"token": ("token",)})
DELETE = ChangeRequest(action="DELETE").SerializeToString()


class Front(ServerCall):
    """Its cache of checked logins is empty, as after a request has waited for a leader."""

    auth_enabled = True

    def __init__(self, monkeypatch):
        self.lines, self.executed, self.failures, self.is_root = [], [], [], True
        user = bytes(USER.size) + b"alice"
        monkeypatch.setattr("kvorum.node.front.keyspaces.operators.resolve_user", lambda _m, _c, done: done(user))
        logger = Logger((lambda _level, line: self.lines.append(line),), Level.INFO, LogFormat.JSON, lambda: 0)
        self.audit = OperatorLog(OperatorAuth(SimpleNamespace(calls=self), lambda *_: None), logger)

    def read(self, call, op, *_, **__):
        if op == Op.IS_ROOT and not self.is_root:
            call.fail(*errors.PERMISSION_DENIED)
        else:
            call.reply(Description(entry={"name": "alpha"}).SerializeToString())

    def fail(self, *status):
        self.failures.append(status)

    def execute(self, *call):
        self.executed.append(call)


@pytest.fixture
def front(monkeypatch):
    return Front(monkeypatch)


def delete_keyspace(front):
    scope = SimpleNamespace(is_operator=True, keyspace_id=1, member=SimpleNamespace(calls=front))
    front.audit.wrap_scoped(scope, methods.OPERATOR_CHANGE, front.execute)(front, HEAD, DELETE)


def test_burst_of_requests_is_logged_without_sampling(front):
    handlers = front.audit.wrap_creation(
        dict.fromkeys((methods.OPERATOR_CREATE, methods.OPERATOR_PROVISION), front.execute)
    )
    for _ in range(150):
        handlers[methods.OPERATOR_CREATE](front, HEAD, CreateRequest(name="alpha").SerializeToString())
        delete_keyspace(front)
    assert len(front.lines) == len(front.executed) == 300


def test_request_that_outlasts_the_login_cache_is_logged_with_the_operator(front):
    delete_keyspace(front)
    assert b'"operator":"alice"' in front.lines[0] and front.executed


def test_request_whose_operator_is_no_longer_valid_is_rejected(front):
    front.is_root = False
    delete_keyspace(front)
    assert front.failures == [errors.PERMISSION_DENIED] and not front.executed
