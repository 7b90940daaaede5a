"""The messages of the v2 API between the front and the apply process. Those of Op.V2_WRITE are stored in the WAL."""

from __future__ import annotations

import struct
import time
from enum import IntEnum
from hashlib import sha256
from typing import Final, NamedTuple

import orjson

from kvorum.base.protocol.limits import MAX_PATH_BYTES as MAX_PATH_BYTES

MAX_DEPTH: Final = 128
FIRST_INDEX: Final = 4
"""As on a new etcd member. Some clients take an index of 0 for none."""
MAX_INDEX: Final = 1 << 52
"""The limit of RAISE_INDEX. Many JSON parsers lose precision at twice this."""

SECOND_NS: Final = 1_000_000_000
MAX_DEADLINE_NS: Final = (1 << 64) - 1
"""In the year 2554. A later deadline is shortened to it."""


class Action(IntEnum):
    """What a request does. The numbers below 32 are logged, and must never change meaning."""

    SET = 1
    CREATE = 2
    CREATE_IN_ORDER = 3
    UPDATE = 4
    COMPARE_AND_SWAP = 5
    DELETE = 6
    COMPARE_AND_DELETE = 7
    SWEEP = 8  # expires nodes up to `now_ns`, and deletes the rows below removed directories
    RAISE_INDEX = 9
    CHANGE_AUTH = 10  # `path` is the URL's below /v2/auth; `value` is the JSON body, or empty to delete
    GET = 32
    WATCH = 33
    GET_AUTH = 34
    IS_ROOT = 35
    COUNTS = 36
    EXPOSURE = 37  # the body of the reply is an `Exposure`
    IS_PERMITTED = 38  # whether the caller may execute the action in `number` on this key


DIR: Final = 1
RECURSIVE: Final = 2
REFRESH: Final = 4
NO_VALUE: Final = 8
FINAL_SLASH: Final = 16
ANY_STATE: Final = 32
"""Flags of a request. Permissions are matched against the path with its final slash. Without ANY_STATE, keys are served
only while the default keyspace is active."""

KEY_WRITES: Final = frozenset(range(Action.SET, Action.COMPARE_AND_DELETE + 1))

GUEST: Final = b""
MEMBER: Final = b"m"
"""The member itself, which has full access."""
CERTIFICATE: Final = b"c"
"""Followed by the common name."""
PASSWORD: Final = b"p"
"""Followed by the `password_proof` of the hash that the front has checked the password against, and the user name."""

NO_PROOF: Final = bytes(16)


def password_proof(password_hash: bytes) -> bytes:
    """Identifies a password hash, so that a verification ends when the password changes."""
    return sha256(password_hash).digest()[: len(NO_PROOF)]


class Request(NamedTuple):
    """`path` is canonical, and empty for the root. Times are Unix nanoseconds by the proposer's clock; 0 is none."""

    action: int
    path: bytes = b""
    flags: int = 0
    now_ns: int = 0
    deadline_ns: int = 0
    number: int = 0
    """prevIndex, waitIndex or the index to raise to."""
    previous: bytes = b""
    value: bytes = b""


_REQUEST: Final = struct.Struct("<BBQQQHHI")


def pack_request(request: Request, caller: bytes) -> bytes:
    action, path, flags, now_ns, deadline_ns, number, previous, value = request
    head = _REQUEST.pack(action, flags, now_ns, deadline_ns, number, len(caller), len(path), len(previous))
    return b"".join((head, caller, path, previous, value))


def unpack_request(body: bytes) -> tuple[Request, bytes]:
    action, flags, now_ns, deadline_ns, number, caller_bytes, path_bytes, previous_bytes = _REQUEST.unpack_from(body)
    path_at = _REQUEST.size + caller_bytes
    previous_at = path_at + path_bytes
    value_at = previous_at + previous_bytes
    path, previous = body[path_at:previous_at], body[previous_at:value_at]
    fields = (action, path, flags, now_ns, deadline_ns, number, previous, body[value_at:])
    request = tuple.__new__(Request, fields)  # skips the constructor written in Python
    return request, body[_REQUEST.size : path_at]


REPLY: Final = struct.Struct("<HQQ")
"""HTTP status or one of the three below, the tree's index and the Raft index. The response body follows."""

CHECK_PASSWORD: Final = 1
"""Nothing was executed. The body is the user's hash, or empty for an unknown user."""
WAITING: Final = 2
"""The history has no event for a watch, and the front gets all later ones. The body is 1 if the path exists."""
FROM_HISTORY: Final = 3
"""The body is the first EVENT for a watch."""

EVENT: Final = struct.Struct("<QBH")
"""Index, flags and path length; the path and the JSON follow. An empty event tells a front that it has missed some."""

REMOVAL: Final = 1
OF_DIRECTORY: Final = 2


def watch_matches(watched: bytes, path: bytes, *, recursive: bool) -> bool:
    """Whether a watch gets the events of this path. A recursive one does not see hidden names below its own."""
    return path == watched or (recursive and path.startswith(watched + b"/") and b"/_" not in path[len(watched) :])


NOT_FOUND: Final = 100
COMPARE_FAILED: Final = 101
NOT_A_FILE: Final = 102
NOT_A_DIRECTORY: Final = 104
EXISTS: Final = 105
ROOT_IS_READ_ONLY: Final = 107
NOT_EMPTY: Final = 108
UNAUTHORIZED: Final = 110
EMPTY_PREVIOUS_VALUE: Final = 201
INVALID_TTL: Final = 202
INVALID_INDEX: Final = 203
INVALID_FIELD: Final = 209
INVALID_FORM: Final = 210
REFRESH_WITH_VALUE: Final = 211
REFRESH_WITHOUT_TTL: Final = 212
INTERNAL: Final = 300
INDEX_CLEARED: Final = 401

_ERRORS: Final = {
    NOT_FOUND: (404, "Key not found"),
    COMPARE_FAILED: (412, "Compare failed"),
    NOT_A_FILE: (403, "Not a file"),
    NOT_A_DIRECTORY: (400, "Not a directory"),
    EXISTS: (412, "Key already exists"),
    ROOT_IS_READ_ONLY: (400, "Root is read only"),
    NOT_EMPTY: (403, "Directory not empty"),
    UNAUTHORIZED: (401, "The request requires user authentication"),
    EMPTY_PREVIOUS_VALUE: (400, "PrevValue is Required in POST form"),
    INVALID_TTL: (400, "The given TTL in POST form is not a number"),
    INVALID_INDEX: (400, "The given index in POST form is not a number"),
    INVALID_FIELD: (400, "Invalid field"),
    INVALID_FORM: (400, "Invalid POST form"),
    REFRESH_WITH_VALUE: (400, "Value provided on refresh"),
    REFRESH_WITHOUT_TTL: (400, "A TTL must be provided on refresh"),
    INTERNAL: (500, "Raft Internal Error"),
    INDEX_CLEARED: (400, "The event in requested index is outdated and cleared"),
}

NO_CREDENTIALS: Final = "Insufficient credentials"


def as_text(data: bytes) -> str:
    """Each invalid byte becomes U+FFFD, as in Go; Python's `replace` would merge a truncated sequence."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        # Encoding turns each escaped byte into "?", so real ones are hidden first. `translate` takes ten times as long.
        hidden = data.replace(b"\0", b"\0\1").replace(b"?", b"\0\2")
        replaced = hidden.decode(errors="surrogateescape").encode(errors="replace").replace(b"?", "\ufffd".encode())
        return replaced.replace(b"\0\2", b"?").replace(b"\0\1", b"\0").decode()


def format_timestamp(unix_ns: int) -> str:
    """RFC 3339 in UTC, without final zeros, as Go writes it."""
    seconds, nanoseconds = divmod(unix_ns, SECOND_NS)
    fraction = f".{nanoseconds:09}".rstrip("0").rstrip(".")
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + fraction + "Z"


class KeysError(Exception):
    """An error of /v2/keys."""

    def __init__(self, code: int, cause: bytes | str) -> None:
        self.code = code
        self.status = _ERRORS[code][0]
        self.cause = cause if isinstance(cause, str) else as_text(cause)

    def body(self, index: int) -> bytes:
        cause = {"cause": self.cause} if self.cause else {}
        return json_line({"errorCode": self.code, "message": _ERRORS[self.code][1], **cause, "index": index})


class HttpError(Exception):
    """An error of the other v2 routes."""

    def __init__(self, status: int, message: str) -> None:
        self.status = status
        self.body = orjson.dumps({"message": message})


def json_line(value: object) -> bytes:
    return orjson.dumps(value, option=orjson.OPT_APPEND_NEWLINE)
