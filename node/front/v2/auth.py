"""/v2/auth in the front: validates the JSON and hashes passwords. Apply holds the users and roles."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import orjson

from kvorum.errors import Status
from kvorum.node.front.auth.passwords import TOO_LONG
from kvorum.node.front.v2.calls import V2Calls
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.requests import MAX_NAME_BYTES
from kvorum.node.links.v2 import Action, HttpError
from kvorum.wire.exchange import JSON, Request

Json = dict[str, Any]

_INVALID_JSON: Final = "Invalid JSON in request body."


class AuthRoutes:
    """The routes below /v2/auth."""

    def __init__(self, calls: V2Calls, responder: Responder) -> None:
        self._calls = calls
        self._responder = responder

    def as_root(self, http: Request, then: Callable[[], None]) -> None:
        """Calls `then` if the caller has the role root or v2 authentication is disabled, and otherwise responds."""

        def done(status: int, index: int, raft_index: int, body: bytes) -> None:
            if status == 200:
                then()
            else:
                self._responder.forward(http, status, index, raft_index, body)

        self._calls.send(v2.Request(Action.IS_ROOT), self._calls.credentials(http.exchange), done)

    def serve(self, http: Request, path: bytes) -> None:
        """`path` is below /v2/auth/."""
        table, slash, name = path.partition(b"/")
        if table not in (b"users", b"roles") and path != b"enable":
            http.not_found()
        elif b"/" in name or len(name) > MAX_NAME_BYTES or v2.as_text(name).encode() != name:
            http.respond(400, (JSON,), HttpError(400, "Invalid path").body)
        elif not (http.only("GET", "PUT", "DELETE") if name or table == b"enable" else http.only("GET")):
            return
        elif http.method == "GET":
            self._send(http, v2.Request(Action.GET_AUTH, path.removesuffix(slash) if not name else path))
        elif http.method == "DELETE" or not name:
            self._send(http, v2.Request(Action.CHANGE_AUTH, path, value=b"{}" if http.method == "PUT" else b""))
        else:
            limit_bytes = self._calls.member.limits.max_request_bytes
            self.as_root(
                http, partial(self._responder.bodies.read, http.exchange, limit_bytes, partial(self._put, http, path))
            )

    def _send(self, http: Request, request: v2.Request) -> None:
        self._calls.send(request, self._calls.credentials(http.exchange), partial(self._responder.forward, http))

    def _put(self, http: Request, path: bytes, body: bytes | None) -> None:
        table, _, name = path.decode().partition("/")
        try:
            if body is None:
                raise HttpError(413, "The request body exceeds --max-request-bytes.")
            change = (parse_user if table == "users" else parse_role)(name, body)
        except HttpError as error:
            self._responder.error(http, error)
            return

        def send(**fields: str) -> None:
            self._send(http, v2.Request(Action.CHANGE_AUTH, path, value=orjson.dumps(change | fields)))

        def on_hash(result: str | Status) -> None:
            if isinstance(result, str):
                send(password=result)
            else:
                self._responder.error(http, HttpError(400 if result == TOO_LONG else 500, result.message))

        if change.get("password"):
            self._calls.passwords.hash(change["password"], on_hash)
        else:
            send()


def parse_user(name: str, body: bytes) -> Json:
    """The change for `Accounts`, still with its plain password. Raises HttpError."""
    given = _object(_load(body))
    user = {"password": _text(given.get("password"))} | {
        one: _texts(given.get(one)) for one in ("roles", "grant", "revoke")
    }
    if _text(given.get("user")) != name:
        raise HttpError(400, "User JSON name does not match the name in the URL")
    if user["roles"] and (user["grant"] or user["revoke"]):
        raise HttpError(400, "User JSON contains both roles and grant/revoke")
    return user


def parse_role(name: str, body: bytes) -> Json:
    """The change for `Accounts`. Raises HttpError."""
    given = _object(_load(body))
    role = {one: None if given.get(one) is None else _permissions(given[one]) for one in ("grant", "revoke")}
    permissions = _permissions(given.get("permissions"))
    if _text(given.get("role")) != name:
        raise HttpError(400, "Role JSON name does not match the name in the URL")
    if any(permissions.values()) and any(role.values()):
        raise HttpError(400, "Role JSON contains both permissions and grant/revoke")
    return role | {"permissions": permissions}


def _load(body: bytes) -> object:
    try:
        return orjson.loads(body)
    except orjson.JSONDecodeError:
        raise HttpError(400, _INVALID_JSON) from None


def _permissions(value: object) -> Json:
    patterns = _object(_object(value).get("kv"))
    return {access: _texts(patterns.get(access)) for access in ("read", "write")}


def _object(value: object) -> Json:
    """Go ignores the case of field names, and takes null for any type."""
    if not isinstance(value, dict | None):
        raise HttpError(400, _INVALID_JSON)
    return {name.lower(): field for name, field in (value or {}).items()}


def _text(value: object) -> str:
    if not isinstance(value, str | None):
        raise HttpError(400, _INVALID_JSON)
    return value or ""


def _texts(value: object) -> list[str] | None:
    if not isinstance(value, list | None):
        raise HttpError(400, _INVALID_JSON)
    return None if value is None else list(dict.fromkeys(map(_text, value)))
