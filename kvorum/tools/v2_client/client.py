"""An HTTP client for the v2 API, with failover. A write that may have been applied is never sent again."""

from __future__ import annotations

import http.client
import posixpath
import socket
import ssl
import time
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

from kvorum.base import compact_json
from kvorum.base.cli.commands import format_os_error
from kvorum.base.net.http import Connection
from kvorum.base.net.urls import split_host_port
from kvorum.base.protocol.limits import V2_ANY_STATE_HEADER
from kvorum.base.quoting import quoted
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.base.wire.tls import HTTP1_ALPN, client_context
from kvorum.base.wire.tls.causes import with_advice
from kvorum.errors import MEMBER_WAITING
from kvorum.tools.v2_client.responses import Event, Response, V2Error

_NOT_APPLIED: Final = (b'"cause":"kvorum: request not applied', b'"message":"' + MEMBER_WAITING.encode())

RESPONSE_BYTES: Final = 2**31 - 1
"""The default limit of a response body, as for v3: a listing holds a whole subtree."""

TIMEOUT_TEXT: Final = "context deadline exceeded"

MAYBE_APPLIED: Final = "The write may have been applied: check before you retry."

Fields = Mapping[str, str | bytes | int]


class Unavailable(V2Error):
    """No endpoint served the request. `reasons` has one entry per attempt."""

    def __init__(self, failures: Sequence[_AttemptFailed], *, timed_out: bool, maybe_applied: bool) -> None:
        reasons = [str(failure) for failure in failures]
        numbered = [f"error #{number}: {text}\n" for number, text in enumerate(reasons)]
        text = "; ".join(["client: etcd cluster is unavailable or misconfigured", *numbered]) + "\n" + "".join(numbered)
        super().__init__(TIMEOUT_TEXT if timed_out else text)
        self.reasons = reasons or [TIMEOUT_TEXT]
        self.was_rejected = not timed_out and any(failure.was_rejected for failure in failures)
        self.hint = MAYBE_APPLIED if maybe_applied else ""


class Endpoint(NamedTuple):
    """`address` is `host:port` or `unix:PATH`, and `base` the path that precedes /v2."""

    url: str
    address: str
    secure: bool
    base: str = ""


def parse_url_endpoint(text: str, secure: bool = False) -> Endpoint:
    """Parses a client URL. `secure` decides for one without a scheme. Raises ValueError."""
    if text.startswith(("unix:", "unixs:")):
        parsed = parse_endpoint(text)
        return Endpoint(text, parsed.address, secure if parsed.secure is None else parsed.secure)
    scheme, separator, rest = text.rpartition("://")
    host, slash, base = rest.partition("/")
    if "@" in host:
        raise ValueError("an endpoint cannot contain a user or password: use the flags for them")
    if separator and split_host_port(host) is None:
        host += ":443" if scheme == "https" else ":80"
    parsed = parse_endpoint(scheme + separator + host)
    secure = secure if parsed.secure is None else parsed.secure
    url = text.rstrip("/") if separator else f"{'https' if secure else 'http'}://{parsed.address}{slash}{base}"
    return Endpoint(url, parsed.address, secure, quote((slash + base).rstrip("/"), safe="/%"))


def tls_context(tls: tuple[str, str, str, bool] | None) -> ssl.SSLContext:
    """`tls` is (CA bundle, certificate, key, verify). Raises OSError for an unusable file."""
    ca, certificate, key, verify = tls or ("", "", "", True)
    return client_context(ca=ca, certificate=certificate, key=key, verify=verify, alpn=HTTP1_ALPN)


def normalize_key(key: str) -> str:
    """The absolute form of a key, which cannot leave /v2/keys. A final slash stays, since permissions match it."""
    path = posixpath.normpath("/" + key.lstrip("/"))
    return path + "/" if key.endswith("/") and path != "/" else path


class Request(NamedTuple):
    """`path` is not yet escaped. The body is `form` or `json`."""

    method: str
    path: str
    query: Fields | None = None
    form: Fields | None = None
    json: object = None

    @property
    def target(self) -> str:
        query = urlencode(sorted((self.query or {}).items()), errors="surrogateescape")
        return quote(self.path, safe="/:@$&+,=", errors="surrogateescape") + (f"?{query}" if query else "")

    @property
    def body(self) -> bytes | None:
        if self.form is not None:
            return urlencode(sorted(self.form.items()), errors="surrogateescape").encode()
        try:
            return None if self.json is None else compact_json.dumps(self.json)
        except ValueError:
            raise V2Error("names and passwords must be UTF-8") from None


def keys_request(method: str, key: str, query: Fields | None = None, form: Fields | None = None) -> Request:
    return Request(method, "/v2/keys" + normalize_key(key), query, form)


class ClientSettings(NamedTuple):
    """A client's settings. Timeouts are in seconds, and None is unlimited."""

    endpoints: tuple[Endpoint, ...]
    context: Callable[[], ssl.SSLContext]
    user: tuple[str, str] | None = None
    connect_timeout_s: float | None = None
    header_timeout_s: float | None = None
    """Applies to one endpoint, and `total_timeout_s` to a request over all endpoints. A watch has no total timeout, and
    one for its headers only if there is another endpoint: etcd's proxy holds them back until the event."""
    total_timeout_s: float | None = None
    server_name: str = ""
    response_bytes: int = RESPONSE_BYTES
    trace: Callable[[str], None] | None = None
    any_state: bool = False
    """Also reach the keys of a kvorum cluster that is frozen, retired or a replica."""


class _AttemptFailed(Exception):
    """One attempt failed. `was_rejected` means a TLS or server error, as opposed to no connection or response."""

    def __init__(self, text: str, *, was_sent: bool, was_rejected: bool = False) -> None:
        super().__init__(text)
        self.was_rejected = was_rejected
        self.was_sent = was_sent


class Client:
    """For one thread. The endpoint that last responded is tried first.

    With `reuse`, a connection serves consecutive requests. The member may close an idle one just as a write is sent,
    which leaves the write in doubt, so this is only for callers that do not pause.
    """

    def __init__(self, settings: ClientSettings, *, reuse: bool = False) -> None:
        self.settings = settings
        self.endpoints = list(settings.endpoints)
        self._reuse = reuse
        self._connection: tuple[Connection, socket.socket] | None = None
        self._headers = {V2_ANY_STATE_HEADER: "true"} if settings.any_state else {}
        if settings.user is not None:
            credentials = ":".join(settings.user).encode("utf-8", "surrogateescape")
            self._headers["Authorization"] = f"Basic {b64encode(credentials).decode()}"

    def close(self) -> None:
        if self._connection is not None:
            for part in self._connection:
                part.close()
            self._connection = None

    def keys(self, method: str, key: str, query: Fields | None = None, form: Fields | None = None) -> Event:
        """Sends a request to /v2/keys. Raises V2Error."""
        return self.send(keys_request(method, key, query, form)).event()

    def send(
        self, request: Request, *, on_waiting: Callable[[int], None] | None = None, any_status: bool = False
    ) -> Response:
        """Raises Unavailable; also for a status from 500, unless `any_status`.

        `on_waiting` makes it a watch, and gets X-Etcd-Index when the headers arrive. The body is empty if the watch
        ends or breaks after that.
        """
        total_timeout_s = None if on_waiting else self.settings.total_timeout_s
        deadline = None if total_timeout_s is None else time.monotonic() + total_timeout_s
        failures: list[_AttemptFailed] = []
        maybe_applied = False
        for _ in range(len(self.endpoints)):
            if maybe_applied or _has_passed(deadline):
                break
            try:
                response = self._attempt(self.endpoints[0], request, deadline, on_waiting)
                if response.status < 500 or any_status:
                    return response
                text = _server_error(self.endpoints[0], response)  # 501 is from a read-only proxy
                was_sent = response.status != 501 and not any(mark in response.body for mark in _NOT_APPLIED)
                raise _AttemptFailed(text, was_sent=was_sent, was_rejected=True)
            except _AttemptFailed as error:
                failures.append(error)
                maybe_applied = error.was_sent and request.method != "GET"
                self.close()
                self.endpoints.append(self.endpoints.pop(0))
        raise Unavailable(failures, timed_out=_has_passed(deadline), maybe_applied=maybe_applied)

    def _attempt(
        self, endpoint: Endpoint, request: Request, deadline: float | None, on_waiting: Callable[[int], None] | None
    ) -> Response:
        body = request.body
        headers = dict(self._headers)
        settings = self.settings
        if body is not None:
            headers["Content-Type"] = "application/" + ("json" if request.form is None else "x-www-form-urlencoded")
        self._trace(endpoint, request)
        connection, sock = self._ensure_connection(endpoint, deadline)
        is_waiting = is_reusable = False
        try:
            has_no_timeout = on_waiting and len(self.endpoints) == 1
            sock.settimeout(None if has_no_timeout else _remaining_s(deadline, settings.header_timeout_s))
            is_open = _send(connection, request.method, endpoint.base + request.target, body, headers)
            with connection.getresponse() as http_response:
                status = http_response.status
                index = int(http_response.getheader("X-Etcd-Index", "0"))
                cluster_id = http_response.getheader("X-Etcd-Cluster-Id", "")
                if on_waiting is not None and status == 200:
                    is_waiting = True
                    on_waiting(index)
                content = self._read_body(
                    http_response, sock, deadline, None if on_waiting else settings.header_timeout_s
                )
                is_reusable = self._reuse and is_open and not http_response.will_close
            return Response(status, content, index, cluster_id)
        except (OSError, ValueError, http.client.HTTPException) as error:
            if is_waiting:
                return Response(200, b"")
            raise _failure_after_sending(endpoint, error) from None
        finally:
            if not is_reusable:
                self.close()

    def _trace(self, endpoint: Endpoint, request: Request) -> None:
        """Prints the request for --debug, without a JSON body, which may hold a password."""
        if self.settings.trace is not None:
            data = f" -d {quoted(request.body)}" if request.body and request.form else ""
            self.settings.trace(f"cURL Command: curl -X {request.method} {endpoint.url}{request.target}{data}")

    def _ensure_connection(self, endpoint: Endpoint, deadline: float | None) -> tuple[Connection, socket.socket]:
        """Returns the open connection, or a new one. Raises _AttemptFailed."""
        try:
            if self._connection is None:
                self._connection = self._connect(endpoint, _remaining_s(deadline, self.settings.connect_timeout_s))
        except ssl.SSLError as error:
            raise _AttemptFailed(_tls_error(endpoint, error), was_sent=False, was_rejected=True) from None
        except (OSError, UnicodeError, http.client.InvalidURL) as error:
            text = format_os_error(error) if isinstance(error, OSError) else str(error)
            step = "connect: " if isinstance(error, ConnectionRefusedError) else ""
            network = "dial " if endpoint.address.startswith("unix:") else "dial tcp "
            raise _AttemptFailed(f"{network}{endpoint.address}: {step}{text}", was_sent=False) from None
        return self._connection

    def _read_body(
        self, response: http.client.HTTPResponse, sock: socket.socket, deadline: float | None, idle_s: float | None
    ) -> bytes:
        content = bytearray()
        while not response.isclosed():
            sock.settimeout(_remaining_s(deadline, idle_s if deadline is None else None))
            if not (piece := response.read1(1 << 20)):
                break
            content += piece
            if len(content) > self.settings.response_bytes:
                raise V2Error(f"client: the response is larger than {self.settings.response_bytes} bytes")
        if response.length:
            raise ConnectionError("unexpected EOF")
        return bytes(content)

    def _connect(self, endpoint: Endpoint, timeout_s: float | None) -> tuple[Connection, socket.socket]:
        """Nothing of a request has been sent if this fails."""
        address: tuple[str, int] | str = endpoint.address.removeprefix("unix:")
        if address == endpoint.address:
            host, port = split_host_port(endpoint.address) or ("localhost", "80")
            address = (host, int(port))
        context = self.settings.context() if endpoint.secure else None
        # Without keepalive, a watch has no sign of life.
        connection = Connection(address, timeout_s, context, server_name=self.settings.server_name, keepalive=True)
        try:
            connection.connect()
        except BaseException:
            connection.close()
            raise
        return connection, connection.sock


def _send(connection: Connection, method: str, target: str, body: bytes | None, headers: dict[str, str]) -> bool:
    """False if the member closed the connection first. It may have rejected a large body, so the response decides."""
    try:
        connection.request(method, target, body, headers)
    except ConnectionError, ssl.SSLEOFError:
        return False
    return True


def _has_passed(deadline: float | None) -> bool:
    return deadline is not None and time.monotonic() >= deadline


def _remaining_s(deadline: float | None, max_s: float | None) -> float | None:
    """Raises TimeoutError after the deadline."""
    if deadline is None:
        return max_s
    if (remaining_s := deadline - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return remaining_s if max_s is None else min(remaining_s, max_s)


def _tls_error(endpoint: Endpoint, error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{endpoint.url}: tls: certificate verify failed: {error.verify_message}"
    text = (getattr(error, "reason", None) or str(error)).lower().replace("_", " ")
    return f"{endpoint.url}: tls: {with_advice(text)}"


def _failure_after_sending(endpoint: Endpoint, error: Exception) -> _AttemptFailed:
    if isinstance(error, ssl.SSLError):
        return _AttemptFailed(_tls_error(endpoint, error), was_sent=True, was_rejected=True)
    if isinstance(error, TimeoutError):
        return _AttemptFailed(f"client: endpoint {endpoint.url} exceeded header timeout", was_sent=True)
    text = format_os_error(error) if isinstance(error, OSError) else str(error)
    return _AttemptFailed(f"{endpoint.url}: {text}", was_sent=True)


def _server_error(endpoint: Endpoint, response: Response) -> str:
    """etcdctl reports every 500 as a missing leader, which hides such causes as a full database."""
    try:
        data = response.json()
        cause = isinstance(data, dict) and (data.get("cause") or data.get("message"))
    except V2Error:
        cause = None
    name = http.client.responses.get(response.status, response.status)
    return f"client: etcd member {endpoint.url} returns server error [{name}]" + (f": {cause}" if cause else "")
