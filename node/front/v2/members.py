"""/v2/members and /v2/machines, as translations to the Cluster service."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import orjson
from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.net.urls import parse_url
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.exchange import TEXT, Request
from kvorum.node.front.member import Member, UnaryHandler
from kvorum.node.front.v2.auth import AuthRoutes
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.node.links.v2 import HttpError
from kvorum.pb import rpc_pb2 as pb
from kvorum.pb.internal_pb2 import MembershipState

_HEX_ID: Final = re.compile(rb"0*[0-9a-fA-F]{1,16}")


class _Head(NamedTuple):
    metadata: Mapping[str, tuple[str | bytes, ...]]
    path: str = ""


_ANONYMOUS: Final = _Head({})
"""A v2 caller is no v3 user, so the Cluster service rejects its changes while v3 authentication is enabled."""


class MemberRoutes:
    """`cluster` has the unary methods of the Cluster service by path."""

    def __init__(
        self, member: Member, cluster: Mapping[str, UnaryHandler], auth: AuthRoutes, responder: Responder
    ) -> None:
        self._member = member
        self._cluster = cluster
        self._auth = auth
        self._responder = responder
        self._removed: Collection[int] = ()

    def on_members(self, state: MembershipState) -> None:
        self._removed = state.removed

    def serve_machines(self, request: Request) -> None:

        def respond(members: Sequence[pb.Member]) -> None:
            request.respond(
                200, (TEXT,), ", ".join(sorted(url for member in members for url in member.clientURLs)).encode()
            )

        if request.require_method("GET", "HEAD"):
            self._list_members(request, respond)

    def serve(self, request: Request, name: bytes) -> None:
        """`name` is the path below /v2/members/."""
        if not request.require_method("GET", "POST", "DELETE", "PUT"):
            return
        if request.method != "GET":
            self._auth.require_root(request, partial(self._serve_change, request, name))
        elif name in (b"", b"leader"):
            self._list_members(
                request, partial(self._respond_with_leader if name else self._respond_with_members, request)
            )
        else:
            self._responder.send_error(request, HttpError(404, "Not found"))

    def _list_members(self, request: Request, on_members: Callable[[Sequence[pb.Member]], None]) -> None:
        call = CallbackCall(
            lambda reply: on_members(pb.MemberListResponse.FromString(reply).members),
            partial(self._fail, request, 0),
        )
        self._member.calls.read(call, Op.MEMBER_LIST, b"", user=INTERNAL_USER)

    def _respond_with_members(self, request: Request, members: Sequence[pb.Member]) -> None:
        self._responder.send_json(request, 200, v2.json_line({"members": [_member_json(member) for member in members]}))

    def _respond_with_leader(self, request: Request, members: Sequence[pb.Member]) -> None:
        leader = next((member for member in members if self._member.leader == member.ID), None)
        if leader is None:
            self._responder.send_error(request, HttpError(503, "During election"))
        else:
            self._responder.send_json(request, 200, v2.json_line(_member_json(leader)))

    def _serve_change(self, request: Request, name: bytes) -> None:
        content_type = request.header(b"content-type") or ""
        if request.method != "POST" and not name:
            request.text(405, "Method Not Allowed\n", self._responder.cluster_id)
        elif request.method != "POST" and not _HEX_ID.fullmatch(name):
            self._responder.send_error(request, HttpError(404, f"No such member: {v2.as_text(name)}"))
        elif request.method == "DELETE":
            self._call(request, "MemberRemove", pb.MemberRemoveRequest(ID=int(name, 16)), int(name, 16))
        elif content_type.partition(";")[0] != "application/json":
            self._responder.send_error(
                request, HttpError(415, f"Bad Content-Type {content_type}, accept application/json")
            )
        else:
            self._responder.bodies.read(
                request.exchange, self._member.limits.max_request_bytes, partial(self._on_body, request, name)
            )

    def _on_body(self, request: Request, name: bytes, body: bytes | None) -> None:
        try:
            urls = parse_peer_urls(body)
        except HttpError as error:
            self._responder.send_error(request, error)
            return
        if request.method == "POST":
            self._call(request, "MemberAdd", pb.MemberAddRequest(peerURLs=urls), 0)
        else:
            self._call(request, "MemberUpdate", pb.MemberUpdateRequest(ID=int(name, 16), peerURLs=urls), int(name, 16))

    def _call(self, request: Request, method: str, message: Message, member_id: int) -> None:
        def on_reply(reply: bytes) -> None:
            if request.method == "POST":
                self._responder.send_json(
                    request, 201, v2.json_line(_member_json(pb.MemberAddResponse.FromString(reply).member))
                )
            else:
                self._responder.send_json(request, 204, b"")

        # This call has no peer, whose certificate would name a v3 user. The change proceeds if the client disconnects.
        call = CallbackCall(on_reply, partial(self._fail, request, member_id))
        self._cluster[f"/etcdserverpb.Cluster/{method}"](call, _ANONYMOUS, message.SerializeToString())

    def _fail(self, request: Request, member_id: int, status: errors.Status) -> None:
        if status == errors.MEMBER_NOT_FOUND and request.method == "DELETE" and member_id in self._removed:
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
        self._responder.send_error(request, error)


def parse_peer_urls(body: bytes | None) -> list[str]:
    """The sorted URLs of a request body, which is None if it is too large. Raises HttpError."""
    if body is None:
        raise HttpError(413, "The request body exceeds --max-request-bytes.")
    try:
        decoded = orjson.loads(body)
        if not isinstance(decoded, dict | None):
            raise ValueError("the request body must be a JSON object")
        urls = {name.lower(): field for name, field in (decoded or {}).items()}.get("peerurls")  # Go ignores the case
        if not isinstance(urls, list | None) or not all(isinstance(url, str) for url in urls or ()):
            raise ValueError("peerURLs must be a list of strings")
        if not urls:
            raise ValueError("no valid URLs given")
        return sorted(str(parse_url(url)) for url in urls)
    except ValueError as error:
        raise HttpError(400, str(error)) from None


def _member_json(member: pb.Member) -> dict[str, Any]:
    urls = {"peerURLs": list(member.peerURLs), "clientURLs": list(member.clientURLs)}
    return {"id": f"{member.ID:x}", "name": member.name, **urls}
