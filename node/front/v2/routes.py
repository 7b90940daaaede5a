"""Routes the requests below /v2, and serves /v2/keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final
from urllib.parse import quote

from kvorum.base.net.http_paths import MOVED_PERMANENTLY, redirect
from kvorum.base.protocol.limits import V2_ANY_STATE_HEADER, V2_FORM_FACTOR
from kvorum.base.wire.exchange import Request
from kvorum.node.front.core import Front
from kvorum.node.front.member import UnaryHandler
from kvorum.node.front.v2 import forms
from kvorum.node.front.v2.auth import AuthRoutes
from kvorum.node.front.v2.calls import V2Calls, error_response
from kvorum.node.front.v2.members import MemberRoutes
from kvorum.node.front.v2.responder import Responder
from kvorum.node.front.v2.stats import WATCHERS, StatsRoutes
from kvorum.node.front.v2.watches import Watches
from kvorum.node.links import v2
from kvorum.node.links.stats import MetricValues
from kvorum.node.links.v2 import Action, KeysError

KEYS: Final = b"/v2/keys"
AUTH: Final = b"/v2/auth/"
MEMBERS: Final = b"/v2/members"
MACHINES: Final = b"/v2/machines"
STATS: Final = b"/v2/stats/"
INDEX: Final = b"/v2/kvorum/index"
ANY_STATE: Final = V2_ANY_STATE_HEADER.lower().encode()

FORM: Final = "application/x-www-form-urlencoded"
_FORM_TYPE: Final = FORM.encode()

_GET: Final = int(Action.GET)
_SET: Final = int(Action.SET)
_is_plain_key: Final = re.compile(r"/v2/keys(?:/[-\w][-.:@\w]{0,127}+){1,16}", re.ASCII).fullmatch
"""Such a path needs neither decoding nor cleaning, and is within the limits on length and depth."""


class V2Routes:
    """The v2 API of one front. `cluster` has the methods of the Cluster service."""

    def __init__(self, front: Front, cluster: Mapping[str, UnaryHandler]) -> None:
        member, shared = front.member, front.shared
        self._now_ns = front.runtime.unix_ns
        self._max_value_bytes = member.limits.max_request_bytes
        self.calls = V2Calls(
            member,
            shared.passwords.for_keyspace(),
            front.pool,
            front.calls.request_context,
            allows_no_auth=shared.config.allow_v2_without_auth,
        )
        self._responder = Responder(member, front.pool)
        self._auth = AuthRoutes(self.calls, self._responder)
        self.watches = Watches(self.calls, self._responder)
        self.members = MemberRoutes(member, cluster, self._auth, self._responder)
        self._stats = StatsRoutes(shared.config, self.calls, shared.states, self._responder, self._now_ns)

    def metrics(self) -> MetricValues:
        return {WATCHERS: self.watches.count, "etcd_debugging_store_watch_requests_total": self.watches.requests}

    def serve(self, http: Request) -> None:
        if not http.raw_query and _is_plain_key(http.raw_path) and self._try_plain_request(http):
            return
        path, query = forms.decode_path(http.raw_path), http.raw_query.encode("latin-1")
        if path is None:
            http.text(400, "400 Bad Request")
        elif (b"//" in path or b"/." in path) and _redirect_if_unclean(http, path):
            return
        elif path.startswith(KEYS) and path[len(KEYS) : len(KEYS) + 1] in (b"", b"/"):
            if http.require_method("HEAD", "GET", "PUT", "POST", "DELETE"):
                self._with_form(http, query, partial(self._serve_keys, http, path[len(KEYS) :]))
        elif path.startswith(AUTH):
            self._auth.serve(http, path[len(AUTH) :])
        elif path == MEMBERS or path.startswith(MEMBERS + b"/"):
            self.members.serve(http, path[len(MEMBERS) + 1 :])
        elif path == MACHINES:
            self.members.serve_machines(http)
        elif path.startswith(STATS):
            self._stats.serve(http, path[len(STATS) :])
        elif path == INDEX:
            if http.require_method("PUT"):
                self._with_form(http, query, partial(self._raise_index, http))
        else:
            http.not_found()

    def _try_plain_request(self, http: Request) -> bool:
        """Serves a get or set that has no options and is valid, in a third of the steps. Otherwise it has no effect."""
        exchange = http.exchange
        body = exchange.whole_body
        fields = dict(exchange.headers)
        if body is None or ANY_STATE in fields or len(fields) != len(exchange.headers):
            return False
        if http.method == "GET":
            action, value = _GET, b""
        elif http.method == "PUT" and fields.get(b"content-type") == _FORM_TYPE and len(body) <= self._max_value_bytes:
            if (parsed := forms.parse_plain_value(body)) is None:
                return False
            action, value = _SET, parsed
        else:
            return False
        path = http.raw_path[len(KEYS) :].encode()
        request = tuple.__new__(v2.Request, (action, path, 0, self._now_ns(), 0, 0, b"", value))
        self.calls.send(request, self.calls.credentials(exchange), partial(self._responder.send_keys_response, http))
        return True

    def _with_form(self, http: Request, query: bytes, on_form: Callable[[forms.Form], None]) -> None:
        """`on_form` may raise KeysError."""
        if http.method in ("PUT", "POST") and _is_form(http.header(b"content-type")):
            on_body = partial(self._on_body, http, query, on_form)
            self._responder.bodies.read(http.exchange, V2_FORM_FACTOR * self._max_value_bytes, on_body)
        else:
            self._on_body(http, query, on_form, b"")

    def _on_body(self, http: Request, query: bytes, on_form: Callable[[forms.Form], None], body: bytes | None) -> None:
        try:
            if body is None:
                raise KeysError(v2.INVALID_FORM, "http: POST too large")
            form = forms.parse_form(body)
            on_form(forms.parse_form(query) | form if query else form)
        except KeysError as error:
            self._responder.send_keys_response(http, *error_response(error))

    def _serve_keys(self, http: Request, key: bytes, form: forms.Form) -> None:
        request, options = forms.parse_keys_request(http.method, key, form, self._now_ns(), self._max_value_bytes)
        credentials = self.calls.credentials(http.exchange)
        if http.header(ANY_STATE) == "true":
            request = request._replace(flags=request.flags | v2.ANY_STATE)
        if request.action == Action.WATCH:
            self.watches.open(http, request, credentials, stream=options == forms.STREAM)
        else:
            respond = partial(self._responder.send_keys_response, http)
            self.calls.send(request, credentials, respond, quorum=options == forms.QUORUM)

    def _raise_index(self, http: Request, form: forms.Form) -> None:
        """For `kvorumctl migrate`: new in-order keys must sort after the copied ones."""
        index = forms.parse_number(form, b"value", v2.INVALID_INDEX)
        if not 0 < index <= v2.MAX_INDEX:
            raise KeysError(v2.INVALID_INDEX, f'"value" must be from 1 to {v2.MAX_INDEX}')
        request, credentials = v2.Request(Action.RAISE_INDEX, number=index), self.calls.credentials(http.exchange)
        self.calls.send(request, credentials, partial(self._responder.send_keys_response, http))


def _is_form(content_type: str | None) -> bool:
    return content_type is not None and content_type.partition(";")[0].strip().lower() == FORM


def _redirect_if_unclean(http: Request, path: bytes) -> bool:
    """Unlike the other routes, these are cleaned after decoding."""
    target = quote(path, safe="/:@&=+$,;") + (f"?{http.raw_query}" if http.raw_query else "")
    reply = redirect(http.method, target, status=MOVED_PERMANENTLY)
    if reply is not None:
        http.respond(*reply)
    return reply is not None
