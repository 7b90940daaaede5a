"""Reads the bodies of v2 requests, and writes the responses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import orjson

from kvorum.node.front.member import Member
from kvorum.node.links.v2 import HttpError
from kvorum.wire.exchange import JSON, Exchange, Fields, Request

PIECE_BYTES: Final = 256 << 10
"""A larger body is written as the client reads it, so that many watchers of a large event share one copy."""


def read_body(exchange: Exchange, limit_bytes: int, done: Callable[[bytes | None], None]) -> None:
    """Calls `done` once: with None as soon as the body exceeds the limit, and then it must respond."""
    body = bytearray()

    def on_chunk(chunk: bytes) -> None:
        if len(body) <= limit_bytes:
            body.extend(chunk)
            if len(body) > limit_bytes:
                done(None)

    def on_end() -> None:
        if len(body) <= limit_bytes:
            done(bytes(body))

    exchange.stream_body(on_chunk, on_end)


def write_paced(exchange: Exchange, data: bytes, then: Callable[[], None], at: int = 0) -> None:
    """Writes `data` to a started response, and calls `then` unless the client disconnects first."""
    exchange.on_writable = None
    while True:
        exchange.write(data[at : at + PIECE_BYTES])
        at += PIECE_BYTES
        if at >= len(data):
            then()
            return
        if not exchange.writable:
            if not exchange.ended:
                exchange.on_writable = partial(write_paced, exchange, data, then, at)
            return


class Responder:
    """Adds the headers of the v2 API."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.cluster_id = (b"X-Etcd-Cluster-Id", b"%x" % member.cluster_id)

    def key_headers(self, request: Request, status: int, index: int, raft_index: int) -> Fields:
        """The headers of a response from /v2/keys."""
        headers = (*request.always, JSON, self.cluster_id, (b"X-Etcd-Index", b"%d" % index))
        if status >= 400:
            return headers
        return (*headers, (b"X-Raft-Index", b"%d" % raft_index), (b"X-Raft-Term", b"%d" % self._member.term))

    def keys(self, request: Request, status: int, index: int, raft_index: int, body: bytes) -> None:
        """Responds to a request to /v2/keys. With `request` bound, it is a `Done`."""
        exchange, headers = request.exchange, self.key_headers(request, status, index, raft_index)
        if len(body) <= PIECE_BYTES:
            exchange.respond(status, headers, body)
        else:
            exchange.start(status, headers)
            write_paced(exchange, body, exchange.finish)

    def json(self, request: Request, status: int, body: bytes) -> None:
        """Responds to a request to another route."""
        headers = {204: (self.cluster_id,), 401: (JSON,)}.get(status, (JSON, self.cluster_id))
        request.respond(status, headers, body)

    def error(self, request: Request, error: HttpError) -> None:
        """As `json`."""
        self.json(request, error.status, error.body)

    def forward(self, request: Request, status: int, _index: int, _raft_index: int, body: bytes) -> None:
        """As `keys`, for another route. Error 300 also gets that route's form."""
        if status == 500:
            self.error(request, HttpError(500, f"Internal Server Error: {orjson.loads(body)['cause']}"))
        else:
            self.json(request, status, body)
