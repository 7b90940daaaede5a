"""Sends membership changes to kvorum or etcd.

etcd 3.5.1 responds to a change, even to one that fails when it is applied, before its raft loop knows that it is
applied. It silently drops another change that arrives meanwhile. kvorum must not, so these helpers do not help it.
"""

from typing import Any

from google.protobuf.message import Message

from kvorum.errors import Status
from loadtest.harness.cluster import call_json
from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

TIMEOUT_MESSAGES = ("deadline exceeded", "request timed out")
"""The client's message, or etcd's if etcd times out first."""


def wait_for_previous_change(server: Server) -> None:
    """Returns once etcd accepts another change: its leader serves a linearizable read in a later pass of that loop."""
    if server.kind is Kind.ETCD:
        call_json(server.address, "/v3/cluster/member/list", {"linearizable": True}, DEADLINE_S)


def request_member_change(api: Api, kind: Kind, request: Message) -> Any:
    """Returns the response to a membership change, or its error status.

    It retries a change that etcd has dropped, so unlike `wait_for_previous_change` it needs no voter and no quorum.
    """
    if kind is Kind.KVORUM and SUBJECT is Kind.KVORUM:
        return api.outcome(request)
    for _ in range(10):
        outcome = api.outcome(request, timeout_s=3.0)
        if not (isinstance(outcome, Status) and any(text in outcome.message.lower() for text in TIMEOUT_MESSAGES)):
            return outcome
    raise TimeoutError(f"never answered: {request}")
