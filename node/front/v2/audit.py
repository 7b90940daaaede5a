"""Logs the requests below /v2 to the audit log. It reads no body: even an error's can quote a value."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from time import time
from typing import Any, Final

from kvorum.base.wire.exchange import Fields, Request, field_value
from kvorum.node.front.v2 import forms
from kvorum.node.front.v2.calls import V2Calls
from kvorum.node.links.v2 import KeysError
from kvorum.server.audit.log import AuditLog, Line
from kvorum.server.audit.records import DENIED, FAILED, OK, UNKNOWN, caller_fields, key_op, name_text

_KEYS: Final = b"/v2/keys"
_OPS: Final = {"PUT": "put", "POST": "put", "DELETE": "delete"}
_ACCOUNTS: Final = (b"/v2/auth/users", b"/v2/auth/roles")


def with_audit(log: AuditLog, calls: V2Calls, serve: Callable[[Request], None]) -> Callable[[Request], None]:
    def serve_audited(http: Request) -> None:
        audited: Any = _AuditedExchange(log, calls, http)
        http.exchange = audited
        serve(http)

    return serve_audited


@dataclass(slots=True)
class _Record:
    method: str
    path: str
    query: str
    client: str
    certificate: str | None
    request_bytes: str
    user: str = ""
    status: int = 0
    index: int = 0
    response_bytes: int = 0
    time_s: float = 0.0
    is_essential: bool = True

    def lines(self) -> Iterable[Line]:
        line = caller_fields("", self.user, "", "", self.certificate, self.client).copy()
        line["method"] = f"v2.{name_text(self.method)}"
        line["result"] = self.result()
        if self.status >= 300:
            line["error"] = f"HTTP {self.status}"
        elif self.index:
            line["revision"] = self.index
        length = self.request_bytes
        line["request_bytes"] = int(length) if length.isascii() and length.isdigit() and len(length) < 19 else 0
        line["response_bytes"] = self.response_bytes
        path = forms.decode_path(self.path) or b""
        if path == _KEYS or path.startswith(_KEYS + b"/"):
            line["ops"] = self._ops(path[len(_KEYS) :].removesuffix(b"/"))
        else:
            line["path"] = name_text(path.decode("utf-8", "surrogateescape"))
        return (line,)

    def result(self) -> str:
        if self.status == HTTPStatus.UNAUTHORIZED:
            return DENIED
        if self.status >= 500 and self.method in _OPS:
            return UNKNOWN
        return OK if self.status < 300 else FAILED

    def _ops(self, key: bytes) -> list[Line]:
        op = _OPS.get(self.method, "get")
        if self.method == "POST" and self.status < 300:
            key += b"/%020d" % self.index
        ops = [key_op(op, key or b"/")]
        if self._is_recursive() or (self.method == "POST" and self.status >= 500):
            ops.append(key_op(op, key + b"/", key + b"0"))
        return ops

    def _is_recursive(self) -> bool:
        try:
            form = forms.parse_form(self.query.encode("latin-1"))
            return self.method in ("GET", "DELETE") and bool(forms.parse_bool(form, b"recursive"))
        except KeysError:
            return False  # the request has failed for that reason


class _AuditedExchange:
    """An Exchange that logs the start of its response, also if the client has left."""

    __slots__ = ("_calls", "_credentials", "_exchange", "_log", "_record")

    def __init__(self, log: AuditLog, calls: V2Calls, http: Request) -> None:
        exchange = http.exchange
        length = http.header(b"content-length") or ""
        self._log, self._calls, self._exchange = log, calls, exchange
        self._credentials = calls.credentials(exchange)
        self._record = _Record(
            http.method, http.raw_path, http.raw_query, exchange.peer.address, exchange.peer.common_name, length
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._exchange, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in self.__slots__:
            object.__setattr__(self, name, value)
        else:
            setattr(self._exchange, name, value)

    def respond(self, status: int, headers: Fields, body: bytes) -> None:
        self._finish(status, headers, len(body))
        self._exchange.respond(status, headers, body)

    def start(self, status: int, headers: Fields) -> None:
        self._finish(status, headers, 0)
        self._exchange.start(status, headers)

    def _finish(self, status: int, headers: Fields, size_bytes: int) -> None:
        record = self._record
        is_denied = status == HTTPStatus.UNAUTHORIZED
        is_read = record.method not in _OPS and not (forms.decode_path(record.path) or b"").startswith(_ACCOUNTS)
        if is_denied or not is_read or self._log.logs_reads:
            record.user = self._calls.verified_user(self._credentials).decode("utf-8", "surrogateescape")
            record.status, record.index = status, int(field_value(headers, b"X-Etcd-Index") or 0)
            record.response_bytes, record.time_s = size_bytes, time()
            record.is_essential = not is_read and record.result() in (OK, UNKNOWN)
            self._log.add(record, len(record.path) + len(record.query))
