"""`endpoint health` sends a probe that members recognize, and handles a failed Status call."""

from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.cli.commands import CommandFailed
from kvorum.base.protocol.methods import RANGE
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.ctl.subcommands.inspect import endpoints
from kvorum.pb.rpc_pb2 import AlarmResponse


@pytest.mark.parametrize(("status", "healthy"), [(errors.PERMISSION_DENIED, True), (errors.TIMEOUT, False)])
def test_endpoint_health_ignores_only_permission_denied_from_status(monkeypatch, status, healthy):
    monkeypatch.setattr(endpoints, "linearizable_read", Mock())
    session = Mock(call=Mock(side_effect=[AlarmResponse(), CommandFailed(status.message)]))
    assert endpoints._check_health(session, "127.0.0.1:2379").healthy == healthy


def test_read_is_the_probe_that_passes_a_backlog():
    session = Mock()
    endpoints.linearizable_read(session, "127.0.0.1:2379")
    (request,), options = session.call.call_args
    assert (options["method"].path, request.SerializeToString()) == (RANGE, LINEARIZABLE_PROBE)
