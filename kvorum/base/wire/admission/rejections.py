"""Every reason for which a server rejects a client's work at a limit, with its error and its count."""

from collections import Counter
from enum import Enum
from typing import Final

from kvorum.errors import NO_MEMORY, REQUEST_TOO_MANY_REQUESTS, RESPONSE_NOT_READ, Status


class Reason(Enum):
    """`docs/operations/rejections.md` describes each."""

    MISSED_DEADLINES = "missed_deadlines"
    CALL_MEMORY = "call_memory"
    INPUT_MEMORY = "input_memory"
    STREAM_MEMORY = "stream_memory"
    SESSION_MEMORY = "session_memory"
    CONNECTION_MEMORY = "connection_memory"
    STALLED_REQUEST = "stalled_request"
    STALLED_RESPONSE = "stalled_response"
    QUEUE_TIMEOUT = "queue_timeout"
    CALL_LIMIT = "call_limit"
    STREAM_LIMIT = "stream_limit"
    BACKLOG = "backlog"


_ERRORS: Final = {
    Reason.STREAM_MEMORY: NO_MEMORY,
    Reason.SESSION_MEMORY: NO_MEMORY,
    Reason.STALLED_RESPONSE: RESPONSE_NOT_READ,
}

rejections: Final = Counter[Reason]()
"""Of this process."""


def reject(reason: Reason) -> Status:
    """Counts a rejection, and returns its error."""
    rejections[reason] += 1
    return _ERRORS.get(reason, REQUEST_TOO_MANY_REQUESTS)
