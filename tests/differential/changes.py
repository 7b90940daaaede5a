"""Changes of members, asked of either server."""

from typing import Any

from google.protobuf.message import Message

from kvorum.errors import Status
from loadtest.harness.launcher import Kind
from tests.calls import Api
from tests.servers import SUBJECT

TOO_LATE = ("deadline exceeded", "request timed out")
"""As the client says it, or the reference, if it is first."""


def ask_for_change(api: Api, kind: Kind, request: Message) -> Any:
    """The reply to a change of members, or the status it failed with.

    3.5.1 drops one that comes before raft knows that the change before is applied: there it is asked again.
    """
    if kind is Kind.KVORUM and SUBJECT is Kind.KVORUM:
        return api.outcome(request)
    for _ in range(10):
        outcome = api.outcome(request, timeout_s=3.0)
        if not (isinstance(outcome, Status) and any(text in outcome.message.lower() for text in TOO_LATE)):
            return outcome
    raise TimeoutError(f"never answered: {request}")
