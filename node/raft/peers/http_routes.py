"""The etcd-compatible HTTP endpoints of a peer listener, for bootstrap and corruption checks (HT25, HT26)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

import orjson

from kvorum import API_VERSION, __version__
from kvorum.base.net.http_paths import redirect
from kvorum.base.wire.exchange import JSON, Exchange, Request
from kvorum.errors import Status
from kvorum.node.capabilities import required_by
from kvorum.node.cluster_settings import QuotaUse
from kvorum.node.corruption import (
    KEYSPACE_HASH_PATH,
    Finding,
    PeerHash,
    pack_hash_error,
    pack_hash_response,
    read_hash_request,
)
from kvorum.node.remote.remote_cluster import CLUSTER_ID_HEADER, KVORUM_VERSION_HEADER, QUOTA_HEADER, REQUIRES_HEADER
from kvorum.pb.rpc_pb2 import Member

_NOT_DECIDED: Final = "not_decided"

HASH_REQUEST_MAX_BYTES: Final = 1024

RequestHash = Callable[[int, Callable[[PeerHash | Status], None], int], None]
"""Requests this member's hash at a revision (0: current) of a keyspace (0: the default one) and calls back once."""


class PeerRoutes:
    """The handler of /version, /members and, with `request_hash`, the hash endpoints. Other paths return 404."""

    def __init__(
        self,
        cluster_id: int,
        members: Callable[[], Sequence[Member]],
        cluster_version: Callable[[], str],
        request_hash: RequestHash | None = None,
        store_format: Callable[[], int] = lambda: 0,
        quota_use: Callable[[], QuotaUse] = QuotaUse,
    ) -> None:
        """`members` gives all members of the cluster as known here, `cluster_version` MAJOR.MINOR.PATCH, or "" when it
        is not known yet."""
        self._cluster_headers = (
            (CLUSTER_ID_HEADER.encode(), b"%x" % cluster_id),
            (KVORUM_VERSION_HEADER.encode(), __version__.encode()),
        )
        self._members = members
        self._store_format = store_format
        self._quota_use = quota_use
        self._cluster_version = cluster_version
        self._handlers = {"/version": self._serve_version, "/members": self._serve_members}
        if request_hash is not None:
            self._request_hash = request_hash
            self._handlers["/members/hashkv"] = self._serve_hash
            self._handlers[KEYSPACE_HASH_PATH] = self._serve_keyspace_hash

    def handle(self, exchange: Exchange) -> None:
        request = Request(exchange)
        redirection = redirect(request.method, exchange.target)
        handler = self._handlers.get(request.path)
        if redirection is not None:
            request.respond(*redirection)
        elif handler is None:
            request.not_found()
        elif request.require_method("GET"):
            handler(request)

    def _serve_version(self, request: Request) -> None:
        request.respond(200, (JSON,), version_body(self._cluster_version()))

    def _serve_members(self, request: Request) -> None:
        body = orjson.dumps([member_to_json(member) for member in self._members()], option=orjson.OPT_APPEND_NEWLINE)
        headers = (JSON, *self._cluster_headers, (QUOTA_HEADER.encode(), b"%d %d %d" % self._quota_use()))
        required = " ".join(sorted(required_by(self._store_format()))).encode()
        request.respond(200, (*headers, (REQUIRES_HEADER.encode(), required)) if required else headers, body)

    def _serve_keyspace_hash(self, request: Request) -> None:
        keyspace_id = request.query.get("id", [""])[0]
        if re.fullmatch("[1-9a-f][0-9a-f]{0,15}", keyspace_id):
            self._serve_hash(request, int(keyspace_id, 16))
        else:
            request.text(400, "id must be a keyspace ID\n")

    def _serve_hash(self, request: Request, keyspace_id: int = 0) -> None:
        """Serves this member's hash at the requested revision (H13)."""
        cluster_id = request.header(CLUSTER_ID_HEADER.lower().encode())
        if cluster_id and cluster_id.encode() != self._cluster_headers[0][1]:
            request.text(412, f"{Finding.OTHER_CLUSTER}\n")
            return
        body = bytearray()

        def on_chunk(chunk: bytes) -> None:
            body.extend(chunk[: HASH_REQUEST_MAX_BYTES + 1 - len(body)])

        def on_end() -> None:
            try:
                if len(body) > HASH_REQUEST_MAX_BYTES:
                    raise ValueError("too long")
                revision = read_hash_request(body)
            except ValueError:
                request.text(400, "error unmarshalling request\n")
            else:
                self._request_hash(revision, on_hash, keyspace_id)

        def on_hash(result: PeerHash | Status) -> None:
            if isinstance(result, PeerHash):
                request.respond(200, (JSON, self._cluster_headers[0]), pack_hash_response(result))
            else:
                request.text(400, f"{pack_hash_error(result)}\n")

        request.exchange.stream_body(on_chunk, on_end)


def version_body(cluster_version: str) -> bytes:
    versions = {
        "etcdserver": API_VERSION,
        "etcdcluster": cluster_version or _NOT_DECIDED,
        "storage": cluster_version or "unknown",
    }
    return orjson.dumps(versions)


def member_to_json(member: Member) -> dict[str, Any]:
    """A member as JSON, with a numeric ID. Empty fields are omitted, except the ID and peer URLs."""
    fields: dict[str, Any] = {"id": member.ID, "peerURLs": list(member.peerURLs)}
    if member.isLearner:
        fields["isLearner"] = True
    if member.name:
        fields["name"] = member.name
    if member.clientURLs:
        fields["clientURLs"] = list(member.clientURLs)
    return fields
