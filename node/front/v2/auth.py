"""/v2/auth in the front: validates the JSON and hashes passwords. Apply holds the users and roles."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import orjson

from kvorum.base.wire.exchange import JSON, Request
from kvorum.errors import Status
from kvorum.node.front.auth.passwords import TOO_LONG
from kvorum.node.front.v2.calls import V2Calls
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.requests import MAX_NAME_BYTES
from kvorum.node.links.v2 import Action, HttpError

Json = dict[str, Any]

_INVALID_JSON: Final = "Invalid JSON in request body."


class AuthRoutes:
    def __init__(self, calls: V2Calls, responder: Responder) -> None:
        self._calls = calls
        self._responder = responder

    def require_root(self, http: Request, on_allowed: Callable[[], None], path: bytes = b"") -> None:
        """Calls `on_allowed` if the caller has the role root or v2 authentication is disabled; otherwise responds.

        `path` is that of the user or role that the caller wants to change, if any.
        """

        def on_done(status: int, index: int, raft_index: int, body: bytes) -> None:
            if status == 200:
                on_allowed()
            else:
                self._responder.send_apply_response(http, status, index, raft_index, body)

        self._calls.send(v2.Request(Action.IS_ROOT, path), self._calls.credentials(http.exchange), on_done)

    def serve(self, http: Request, path: bytes) -> None:
        """`path` is below /v2/auth/."""
        table, slash, name = path.partition(b"/")
        if table not in (b"users", b"roles") and path != b"enable":
            http.not_found()
        elif b"/" in name or len(name) > MAX_NAME_BYTES or v2.as_text(name).encode() != name:
            http.respond(400, (JSON,), HttpError(400, "Invalid path").body)
        elif not (
            http.require_method("GET", "PUT", "DELETE") if name or table == b"enable" else http.require_method("GET")
        ):
            return
        elif http.method == "GET":
            self._send(http, v2.Request(Action.GET_AUTH, path.removesuffix(slash) if not name else path))
        elif http.method == "DELETE" or not name:
            self._send(http, v2.Request(Action.CHANGE_AUTH, path, value=b"{}" if http.method == "PUT" else b""))
        else:
            limit_bytes = self._calls.member.limits.max_request_bytes
            on_body = partial(self._put, http, path)
            self.require_root(http, partial(self._responder.bodies.read, http.exchange, limit_bytes, on_body), path)

    def _send(self, http: Request, request: v2.Request) -> None:
        respond = partial(self._responder.send_apply_response, http)
        self._calls.send(request, self._calls.credentials(http.exchange), respond)

    def _put(self, http: Request, path: bytes, body: bytes | None) -> None:
        table, _, name = path.decode().partition("/")
        try:
            if body is None:
                raise HttpError(413, "The request body exceeds --max-request-bytes.")
            change = (parse_user if table == "users" else parse_role)(name, body)
        except HttpError as error:
            self._responder.send_error(http, error)
            return

        def send(**fields: str) -> None:
            self._send(http, v2.Request(Action.CHANGE_AUTH, path, value=orjson.dumps(change | fields)))

        def on_hash(result: str | Status) -> None:
            if isinstance(result, str):
                send(password=result)
            else:
                self._responder.send_error(http, HttpError(400 if result == TOO_LONG else 500, result.message))

        if change.get("password"):
            self._calls.passwords.hash(change["password"], on_hash)
        else:
            send()


def parse_user(name: str, body: bytes) -> Json:
    """The change for `Accounts`, still with its plain password. Raises HttpError."""
    fields = _as_object(_parse_json(body))
    user = {"password": _as_text(fields.get("password"))} | {
        field_name: _as_text_list(fields.get(field_name)) for field_name in ("roles", "grant", "revoke")
    }
    if _as_text(fields.get("user")) != name:
        raise HttpError(400, "User JSON name does not match the name in the URL")
    if user["roles"] and (user["grant"] or user["revoke"]):
        raise HttpError(400, "User JSON contains both roles and grant/revoke")
    return user


def parse_role(name: str, body: bytes) -> Json:
    """The change for `Accounts`. Raises HttpError."""
    fields = _as_object(_parse_json(body))
    role = {
        field_name: None if fields.get(field_name) is None else _parse_permissions(fields[field_name])
        for field_name in ("grant", "revoke")
    }
    permissions = _parse_permissions(fields.get("permissions"))
    if _as_text(fields.get("role")) != name:
        raise HttpError(400, "Role JSON name does not match the name in the URL")
    if any(permissions.values()) and any(role.values()):
        raise HttpError(400, "Role JSON contains both permissions and grant/revoke")
    return role | {"permissions": permissions}


def _parse_json(body: bytes) -> object:
    try:
        return orjson.loads(body)
    except orjson.JSONDecodeError:
        raise HttpError(400, _INVALID_JSON) from None


def _parse_permissions(value: object) -> Json:
    patterns = _as_object(_as_object(value).get("kv"))
    return {access: _as_text_list(patterns.get(access)) for access in ("read", "write")}


def _as_object(value: object) -> Json:
    """Go ignores the case of field names, and takes null for any type."""
    if not isinstance(value, dict | None):
        raise HttpError(400, _INVALID_JSON)
    return {name.lower(): field for name, field in (value or {}).items()}


def _as_text(value: object) -> str:
    if not isinstance(value, str | None):
        raise HttpError(400, _INVALID_JSON)
    return value or ""


def _as_text_list(value: object) -> list[str] | None:
    if not isinstance(value, list | None):
        raise HttpError(400, _INVALID_JSON)
    return None if value is None else list(dict.fromkeys(map(_as_text, value)))
