"""Sends membership changes to kvorum or etcd."""

from typing import Any

from google.protobuf.message import Message

from kvorum.errors import Status
from loadtest.harness.launcher import Kind
from tests.calls import Api
from tests.servers import SUBJECT

TIMEOUT_MESSAGES = ("deadline exceeded", "request timed out")
"""The client's message, or etcd's if etcd times out first."""


def request_member_change(api: Api, kind: Kind, request: Message) -> Any:
    """Returns the response to a membership change, or its error status.

    etcd 3.5.1 drops a change that arrives before raft knows that the previous one is applied, so it is retried there.
    """
    if kind is Kind.KVORUM and SUBJECT is Kind.KVORUM:
        return api.outcome(request)
    for _ in range(10):
        outcome = api.outcome(request, timeout_s=3.0)
        if not (isinstance(outcome, Status) and any(text in outcome.message.lower() for text in TIMEOUT_MESSAGES)):
            return outcome
    raise TimeoutError(f"never answered: {request}")
