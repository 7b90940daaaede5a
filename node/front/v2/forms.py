"""Parses a request to /v2/keys, with etcd's checks in etcd's order."""

from __future__ import annotations

import codecs
import re
from typing import Final
from urllib.parse import unquote_to_bytes

from kvorum.node.links import v2
from kvorum.node.links.v2 import INVALID_FIELD, INVALID_FORM, INVALID_INDEX, Action, KeysError, Request, as_text

MAX_FIELDS: Final = 1000

Form = dict[bytes, bytes]

_BOOLEANS: Final = {
    **dict.fromkeys((b"1", b"t", b"T", b"true", b"True", b"TRUE"), True),
    **dict.fromkeys((b"0", b"f", b"F", b"false", b"False", b"FALSE"), False),
}
_BOOLEAN_FIELDS: Final = (b"recursive", b"sorted", b"wait", b"dir", b"quorum", b"stream")
# The first use of a codec imports it, which would fail while no file descriptor is free.
_decode_escapes: Final = codecs.getdecoder("unicode_escape")

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9a-fA-F]{2}).{0,2}", re.DOTALL)

QUORUM: Final = 1
STREAM: Final = 2
"""Options that stay in the front."""


def parse_form(data: bytes) -> Form:
    """The first value of each name. Raises KeysError."""
    if not data:
        return {}
    if b";" in data:  # older etcd builds split there, and so store part of the value
        raise KeysError(INVALID_FORM, "invalid semicolon separator in query")
    fields = data.split(b"&", MAX_FIELDS)
    if len(fields) > MAX_FIELDS:
        raise KeysError(INVALID_FORM, f"a form has at most {MAX_FIELDS} fields")
    form: Form = {}
    for field in fields:
        name, _, value = field.partition(b"=")
        form.setdefault(_unescape(name), _unescape(value))
    return form


def parse_plain_value(data: bytes) -> bytes | None:
    """The value of a valid form that has no other field; None for any other form."""
    if not data.startswith(b"value=") or b"&" in data or b";" in data:
        return None
    try:
        return _unescape(data[len(b"value=") :])
    except KeysError:  # `parse_form` raises it again
        return None


def _unescape(text: bytes) -> bytes:
    text = text.replace(b"+", b" ")
    if b"%" not in text:
        return text
    try:  # `unquote_to_bytes` keeps invalid escapes, and takes 0.1 s for a megabyte of valid ones
        return _decode_escapes(text.replace(b"\\", b"\\\\").replace(b"%", b"\\x"))[0].encode("latin-1")
    except UnicodeDecodeError:
        match = _BAD_ESCAPE.search(text)
        assert match is not None
        raise KeysError(INVALID_FORM, f'invalid URL escape "{as_text(match[0])}"') from None


def decode_path(path: str) -> bytes | None:
    """The bytes of a target's path; None if it has an invalid escape."""
    data = path.encode("latin-1")
    if b"%" not in data:
        return data
    return None if _BAD_ESCAPE.search(data) else unquote_to_bytes(data)


def parse_keys_request(method: str, key: bytes, form: Form, now_ns: int, max_value_bytes: int) -> tuple[Request, int]:
    """The request for apply, and the options QUORUM and STREAM. `key` is a clean path. Raises KeysError."""
    path = key.removesuffix(b"/")
    longest = path + b"/%020d" % 0 if method == "POST" else path
    if len(longest) > v2.MAX_PATH_BYTES or longest.count(b"/") > v2.MAX_DEPTH:
        raise KeysError(INVALID_FIELD, f"a key is limited to {v2.MAX_PATH_BYTES} bytes and {v2.MAX_DEPTH} levels")
    flags = v2.FINAL_SLASH if path != key else 0
    value, previous = form.get(b"value", b""), form.get(b"prevValue", b"")
    if len(value) > max_value_bytes or len(previous) > max_value_bytes:
        raise KeysError(INVALID_FORM, f"a value is limited to {max_value_bytes} bytes (--max-request-bytes)")
    if len(form) == (b"value" in form):  # most requests
        return tuple.__new__(Request, (_PLAIN_ACTIONS[method], path, flags, now_ns, 0, 0, b"", value)), 0
    return _parse_options(method, path, flags, form, now_ns)


def _parse_options(method: str, path: bytes, flags: int, form: Form, now_ns: int) -> tuple[Request, int]:
    """Completes `parse_keys_request` for a form with other fields than `value`. It checks them in etcd's order."""
    value = form.get(b"value", b"")
    previous = form.get(b"prevValue", b"")
    previous_index, wait_index = (parse_number(form, name, INVALID_INDEX) for name in (b"prevIndex", b"waitIndex"))
    recursive, _, wait, is_dir, quorum, stream = (parse_bool(form, name) for name in _BOOLEAN_FIELDS)
    if wait and method != "GET":
        raise KeysError(INVALID_FIELD, '"wait" can only be used with GET requests')
    if b"prevValue" in form and not previous:
        raise KeysError(v2.EMPTY_PREVIOUS_VALUE, '"prevValue" cannot be empty')
    no_value = parse_bool(form, b"noValueOnSuccess")
    deadline_ns = _parse_deadline_ns(form, now_ns)
    exists, refresh = (parse_bool(form, name, quote="") for name in (b"prevExist", b"refresh"))
    if refresh:
        _check_refresh(value, deadline_ns)

    for flag, is_set in ((v2.RECURSIVE, recursive), (v2.DIR, is_dir), (v2.REFRESH, refresh), (v2.NO_VALUE, no_value)):
        flags |= flag if is_set else 0
    if wait and not quorum:
        return Request(Action.WATCH, path, flags, now_ns, 0, wait_index), STREAM if stream else 0
    action = _select_action(method, exists, bool(previous or previous_index))
    request = Request(action, path, flags, now_ns, deadline_ns, previous_index, previous, value)
    return request, QUORUM if quorum and method == "GET" else 0


def _parse_deadline_ns(form: Form, now_ns: int) -> int:
    """Returns the time at which the node expires, or 0 without a TTL."""
    if not form.get(b"ttl"):
        return 0
    return min(now_ns + parse_number(form, b"ttl", v2.INVALID_TTL) * v2.SECOND_NS, v2.MAX_DEADLINE_NS)


def _check_refresh(value: bytes, deadline_ns: int) -> None:
    if value:
        raise KeysError(v2.REFRESH_WITH_VALUE, "A value was provided on a refresh")
    if not deadline_ns:
        raise KeysError(v2.REFRESH_WITHOUT_TTL, "No TTL value set")


def _select_action(method: str, exists: bool | None, is_conditional: bool) -> Action:
    if method == "PUT":
        if exists is False:
            return Action.CREATE
        return Action.COMPARE_AND_SWAP if is_conditional else Action.UPDATE if exists else Action.SET
    if method == "DELETE":
        return Action.COMPARE_AND_DELETE if is_conditional else Action.DELETE
    return Action.CREATE_IN_ORDER if method == "POST" else Action.GET


_PLAIN_ACTIONS: Final = {
    method: int(_select_action(method, None, False)) for method in ("GET", "HEAD", "PUT", "POST", "DELETE")
}


def parse_number(form: Form, name: bytes, code: int) -> int:
    """An unsigned 64-bit field, or 0. Raises KeysError with `code`."""
    text = form.get(name)
    if text is None:
        return 0
    digits = text.lstrip(b"0") or b"0"
    if not text.isdigit() or len(digits) > 20 or int(digits) >> 64:
        raise KeysError(code, f'invalid value for "{name.decode()}"')
    return int(digits)


def parse_bool(form: Form, name: bytes, quote: str = '"') -> bool | None:
    if name not in form:
        return None
    if form[name] not in _BOOLEANS:
        raise KeysError(INVALID_FIELD, f"invalid value for {quote}{name.decode()}{quote}")
    return _BOOLEANS[form[name]]
