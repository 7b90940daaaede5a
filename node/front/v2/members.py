"""/v2/members and /v2/machines, as translations to the Cluster service."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import orjson
from google.protobuf.message import Message

from kvorum import errors
from kvorum.node.front.member import GuardedHandler, Member
from kvorum.node.front.v2.auth import AuthRoutes
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.node.links.v2 import HttpError
from kvorum.pb import rpc_pb2 as pb
from kvorum.urls import parse_url
from kvorum.wire.exchange import TEXT, Request

_HEX_ID: Final = re.compile(rb"0*[0-9a-fA-F]{1,16}")


class _Head(NamedTuple):
    """See AnyHead."""

    metadata: Mapping[str, tuple[str | bytes, ...]]


_ANONYMOUS: Final = _Head({})
"""A v2 caller is no v3 user, so the Cluster service rejects its changes while v3 authentication is enabled."""


class _Sink:
    """Has no `peer_common_name`, which would name a v3 user."""

    def __init__(self, on_reply: Callable[[bytes], None], on_error: Callable[[errors.Status], None]) -> None:
        self._on_reply = on_reply
        self._on_error = on_error

    def reply(self, _token: int, message: bytes) -> None:
        self._on_reply(message)

    def fail(self, _token: int, code: int, text: str) -> None:
        self._on_error(errors.Status(errors.Code(code), text))


class MemberRoutes:
    """`cluster` has the unary methods of the Cluster service by path. The front keeps `removed` up to date."""

    def __init__(
        self, member: Member, cluster: Mapping[str, GuardedHandler], auth: AuthRoutes, responder: Responder
    ) -> None:
        self._member = member
        self._cluster = cluster
        self._auth = auth
        self._responder = responder
        self.removed: Collection[int] = ()

    def machines(self, http: Request) -> None:
        """Serves /v2/machines."""

        def respond(members: Sequence[pb.Member]) -> None:
            http.respond(200, (TEXT,), ", ".join(sorted(url for one in members for url in one.clientURLs)).encode())

        if http.only("GET", "HEAD"):
            self._list(http, respond)

    def serve(self, http: Request, name: bytes) -> None:
        """`name` is the path below /v2/members/."""
        if not http.only("GET", "POST", "DELETE", "PUT"):
            return
        if http.method != "GET":
            self._auth.as_root(http, partial(self._change, http, name))
        elif name in (b"", b"leader"):
            self._list(http, partial(self._leader if name else self._all, http))
        else:
            self._responder.error(http, HttpError(404, "Not found"))

    def _list(self, http: Request, then: Callable[[Sequence[pb.Member]], None]) -> None:
        sink = _Sink(lambda reply: then(pb.MemberListResponse.FromString(reply).members), partial(self._fail, http, 0))
        self._member.calls.read(sink, 0, Op.MEMBER_LIST, b"", user=INTERNAL_USER)

    def _all(self, http: Request, members: Sequence[pb.Member]) -> None:
        self._responder.json(http, 200, v2.json_line({"members": [_shown(one) for one in members]}))

    def _leader(self, http: Request, members: Sequence[pb.Member]) -> None:
        leader = next((one for one in members if self._member.leader == one.ID), None)
        if leader is None:
            self._responder.error(http, HttpError(503, "During election"))
        else:
            self._responder.json(http, 200, v2.json_line(_shown(leader)))

    def _change(self, http: Request, name: bytes) -> None:
        content_type = http.header(b"content-type") or ""
        if http.method != "POST" and not name:
            http.text(405, "Method Not Allowed\n", self._responder.cluster_id)
        elif http.method != "POST" and not _HEX_ID.fullmatch(name):
            self._responder.error(http, HttpError(404, f"No such member: {v2.as_text(name)}"))
        elif http.method == "DELETE":
            self._call(http, "MemberRemove", pb.MemberRemoveRequest(ID=int(name, 16)), int(name, 16))
        elif content_type.partition(";")[0] != "application/json":
            self._responder.error(http, HttpError(415, f"Bad Content-Type {content_type}, accept application/json"))
        else:
            self._responder.bodies.read(
                http.exchange, self._member.limits.max_request_bytes, partial(self._on_body, http, name)
            )

    def _on_body(self, http: Request, name: bytes, body: bytes | None) -> None:
        try:
            urls = parse_peer_urls(body)
        except HttpError as error:
            self._responder.error(http, error)
            return
        if http.method == "POST":
            self._call(http, "MemberAdd", pb.MemberAddRequest(peerURLs=urls), 0)
        else:
            self._call(http, "MemberUpdate", pb.MemberUpdateRequest(ID=int(name, 16), peerURLs=urls), int(name, 16))

    def _call(self, http: Request, method: str, request: Message, member_id: int) -> None:
        def on_reply(reply: bytes) -> None:
            if http.method == "POST":
                self._responder.json(http, 201, v2.json_line(_shown(pb.MemberAddResponse.FromString(reply).member)))
            else:
                self._responder.json(http, 204, b"")

        sink = _Sink(on_reply, partial(self._fail, http, member_id))
        self._cluster[f"/etcdserverpb.Cluster/{method}"](sink, 0, _ANONYMOUS, request.SerializeToString())

    def _fail(self, http: Request, member_id: int, status: errors.Status) -> None:
        if status == errors.MEMBER_NOT_FOUND and http.method == "DELETE" and member_id in self.removed:
            error = HttpError(410, f"Member permanently removed: {member_id:x}")
        elif status == errors.MEMBER_NOT_FOUND:
            error = HttpError(404, f"No such member: {member_id:x}")
        elif status == errors.PEER_URL_EXIST:
            error = HttpError(409, "membership: peerURL exists")
        elif status == errors.MEMBER_EXIST:
            error = HttpError(409, "membership: ID exists")
        elif status == errors.USER_EMPTY:
            error = HttpError(500, "Internal Server Error: v3 authentication is enabled, so use the v3 API")
        else:
            error = HttpError(500, f"Internal Server Error: {status.message}")
        self._responder.error(http, error)


def parse_peer_urls(body: bytes | None) -> list[str]:
    """The sorted URLs of a request body, which is None if it is too large. Raises HttpError."""
    if body is None:
        raise HttpError(413, "The request body exceeds --max-request-bytes.")
    try:
        given = orjson.loads(body)
        if not isinstance(given, dict | None):
            raise ValueError("the request body must be a JSON object")
        urls = {name.lower(): field for name, field in (given or {}).items()}.get("peerurls")  # Go ignores the case
        if not isinstance(urls, list | None) or not all(isinstance(url, str) for url in urls or ()):
            raise ValueError("peerURLs must be a list of strings")
        if not urls:
            raise ValueError("no valid URLs given")
        return sorted(str(parse_url(url)) for url in urls)
    except ValueError as error:
        raise HttpError(400, str(error)) from None


def _shown(member: pb.Member) -> dict[str, Any]:
    urls = {"peerURLs": list(member.peerURLs), "clientURLs": list(member.clientURLs)}
    return {"id": f"{member.ID:x}", "name": member.name, **urls}
