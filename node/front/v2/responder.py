"""Writes the responses of the v2 API."""

from __future__ import annotations

from typing import Final

import orjson

from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.exchange import JSON, EncodedFields, Exchange, Fields, Request
from kvorum.base.wire.http1.simple import encode_lines
from kvorum.node.front.member import Member
from kvorum.node.links.v2 import HttpError
from kvorum.server.bodies import PIECE_BYTES, BodyTransfers

_KEY_LINES: Final = b"%bX-Etcd-Index: %d\r\nX-Raft-Index: %d\r\nX-Raft-Term: %d\r\n"


class Responder:
    def __init__(self, member: Member, pool: MemoryPool) -> None:
        self._member = member
        self.bodies = BodyTransfers(pool)
        self.cluster_id = (b"X-Etcd-Cluster-Id", b"%x" % member.cluster_id)
        self._common_headers: Fields | None = None  # of the last response, which `_first_lines` begins with
        self._first_lines = b""

    def key_headers(self, request: Request, status: int, index: int, raft_index: int) -> Fields:
        if request.common_headers is not self._common_headers:
            self._common_headers = request.common_headers
            self._first_lines = encode_lines((*request.common_headers, JSON, self.cluster_id))
        if status >= 400:
            return EncodedFields(b"%bX-Etcd-Index: %d\r\n" % (self._first_lines, index))
        return EncodedFields(_KEY_LINES % (self._first_lines, index, raft_index, self._member.term))

    def send_keys_response(self, request: Request, status: int, index: int, raft_index: int, body: bytes) -> None:
        """Responds to a request to /v2/keys. With `request` bound, it is a `ResponseCallback`."""
        self._send(request.exchange, status, self.key_headers(request, status, index, raft_index), body)

    def _send(self, exchange: Exchange, status: int, headers: Fields, body: bytes) -> None:
        if len(body) <= PIECE_BYTES:
            exchange.respond(status, headers, body)
        else:
            exchange.is_finite = True
            exchange.start(status, headers)
            self.bodies.write(exchange, body, exchange.finish)

    def send_json(self, request: Request, status: int, body: bytes) -> None:
        headers = {204: (self.cluster_id,), 401: (JSON,)}.get(status, (JSON, self.cluster_id))
        self._send(request.exchange, status, (*request.common_headers, *headers), body)

    def send_error(self, request: Request, error: HttpError) -> None:
        self.send_json(request, error.status, error.body)

    def send_apply_response(self, request: Request, status: int, _index: int, _raft_index: int, body: bytes) -> None:
        """As `send_keys_response`, for another route. Error 300 also gets that route's form."""
        if status == 500:
            self.send_error(request, HttpError(500, f"Internal Server Error: {orjson.loads(body)['cause']}"))
        else:
            self.send_json(request, status, body)
