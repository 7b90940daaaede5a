"""Forwards requests to members and streams their responses back.

A read is tried at each available member. Any other request goes to the next member only if it was certainly not
executed, because repeating a write could apply it twice.
"""

import asyncio
import os
from functools import partial
from math import inf
from typing import Final

import h11
import orjson

from kvorum.base.net.urls import Url
from kvorum.base.protocol.limits import V2_FORM_FACTOR, WAITING_HEADER
from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.exchange import JSON, Request
from kvorum.node.v2proxy import headers
from kvorum.node.v2proxy.endpoints import Endpoints
from kvorum.node.v2proxy.metrics import Metrics
from kvorum.node.v2proxy.upstream import CONNECTION_ERRORS, READ_BYTES, Connection, Pool, error_text, host_header

BODY_MAX_BYTES: Final = 10 << 20
"""One request's body, which is buffered so that a slow client holds no connection to a member. It is etcd's limit on a
form, and grows with --max-request-bytes. If exceeded: 413."""


LOOP_DETECTED: Final = 508
READ_METHODS: Final = ("GET", "HEAD")
LOG_INTERVAL_S: Final = 1.0


class ProxyError(Exception):
    """The proxy responds with an error of its own. `label` names it in the metrics."""

    def __init__(self, status: int, label: str, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.label = label


class Forwarder:
    """Runs one task per request, and cancels it when the client disconnects."""

    def __init__(
        self,
        endpoints: Endpoints,
        pool: Pool,
        metrics: Metrics,
        max_request_bytes: int,
        log: Logger,
        *,
        as_cert_user: bool = False,
    ) -> None:
        self._as_cert_user = as_cert_user
        self._body_max_bytes = max(BODY_MAX_BYTES, V2_FORM_FACTOR * max_request_bytes)
        self._endpoints = endpoints
        self._pool = pool
        self._metrics = metrics
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._via = b"1.1 kvorum-" + os.urandom(8).hex().encode()
        self._in_flight: dict[asyncio.Task[None], Request] = {}
        self._buffered_bytes = 0
        self._logged_at_s = -inf

    def forward(self, request: Request) -> None:
        self._metrics.count_received(request.method)
        body = bytearray()
        task = self._loop.create_task(self._serve(request, body))
        self._in_flight[task] = request
        task.add_done_callback(partial(self._on_done, body))

        def cancel() -> None:
            task.cancel()

        request.exchange.on_disconnect = cancel

    async def stop(self, grace_s: float) -> None:
        """Ends watches now, and other requests after `grace_s`."""
        for task, request in self._in_flight.items():
            if _is_watch(request):
                task.cancel()
        if self._in_flight:
            await asyncio.wait(self._in_flight, timeout=grace_s)
        for task in self._in_flight:
            task.cancel()
        if self._in_flight:
            await asyncio.wait(self._in_flight)

    def _on_done(self, body: bytearray, task: asyncio.Task[None]) -> None:
        request = self._in_flight.pop(task)
        self._buffered_bytes -= len(body)
        request.exchange.abort()  # unless the response is complete
        if not task.cancelled() and (error := task.exception()) is not None:
            self._log.error("failed to forward a request", method=request.method, error=repr(error))

    async def _serve(self, request: Request, body: bytearray) -> None:
        try:
            if headers.is_looped(request, self._via):
                raise ProxyError(LOOP_DETECTED, "loop", "proxy: a member advertises the address of this proxy")
            await self._receive_body(request, body)
            await self._try_members(request, body)
        except ProxyError as error:
            self._metrics.count_dropped(request.method, error.label)
            request.respond(error.status, (JSON,), orjson.dumps({"message": str(error)}))

    async def _receive_body(self, request: Request, body: bytearray) -> None:
        received: asyncio.Future[ProxyError | None] = self._loop.create_future()

        def finish(error: ProxyError | None = None) -> None:
            if not received.done():
                received.set_result(error)

        def on_chunk(chunk: bytes) -> None:
            if len(body) + len(chunk) > self._body_max_bytes:
                finish(
                    ProxyError(
                        413, "request_too_large", f"proxy: the request body exceeds {self._body_max_bytes} bytes"
                    )
                )
            elif self._buffered_bytes + len(chunk) > max(shares.clients // 4, self._body_max_bytes):
                finish(ProxyError(503, "overloaded", "proxy: too many large requests in flight"))
            elif not received.done():
                body.extend(chunk)
                self._buffered_bytes += len(chunk)

        declared = request.header(b"content-length")
        if request.header(b"transfer-encoding") is not None or declared not in (None, "0"):
            request.exchange.stream_body(on_chunk, finish)
            if (error := await received) is not None:
                raise error

    async def _try_members(self, request: Request, body: bytearray) -> None:
        urls = self._endpoints.available(self._loop.time())
        if not urls:
            raise ProxyError(503, "zero_endpoints", "proxy: zero endpoints currently available")
        for url in urls:
            try:
                head = headers.upstream_request(
                    request, len(body), host_header(url), self._via, as_cert_user=self._as_cert_user
                )
            except h11.LocalProtocolError as error:
                raise ProxyError(400, "invalid_request", f"proxy: {error}") from None
            if await self._try_member(url, request, head, body, is_last=url == urls[-1]):
                return
        raise ProxyError(502, "failed_getting_response", f"proxy: unable to get response from {len(urls)} endpoint(s)")

    async def _try_member(
        self, url: Url, request: Request, head: h11.Request, body: bytearray, *, is_last: bool, fresh: bool = False
    ) -> bool:
        """Returns False if the next member may be tried. Raises ProxyError."""
        started_s = self._loop.time()
        try:
            connection = await self._pool.acquire(url, fresh=fresh)
        except CONNECTION_ERRORS as error:
            self._mark_failed(url, error_text(error))
            return False
        was_idle = connection.is_reused
        try:
            response = await connection.send_request(head, body)
            if response.status_code == LOOP_DETECTED:
                self._mark_failed(url, "the URL leads back to this proxy")
                return False
            if not is_last and WAITING_HEADER.lower().encode() in dict(response.headers):
                self._endpoints.demote(url)
                return False
            full_body = await connection.read_all(READ_BYTES) if _should_buffer(request, response) else None
            self._metrics.count_handled(request.method, response.status_code, self._loop.time() - started_s)
            fields = headers.response_headers(response, request.common_headers)
            if full_body is not None:
                request.exchange.respond(response.status_code, fields, full_body)
            else:
                request.exchange.is_finite = not _is_watch(request)
                request.exchange.start(response.status_code, fields)
                await self._stream_response(connection, request)
            return True
        except CONNECTION_ERRORS as error:
            # The loss of an idle connection does not show that the member is down.
            is_stale = was_idle and not isinstance(error, TimeoutError)
            if isinstance(error, TimeoutError):
                self._mark_failed(url, error_text(error))
            elif not is_stale:
                self._demote(url, error_text(error))
            if request.method not in READ_METHODS:
                text = f"proxy: no response from the member ({error_text(error)}); the request may have been applied"
                raise ProxyError(502, "failed_sending_request", text) from None
        finally:
            self._pool.release(connection, self._loop.time())
        return is_stale and await self._try_member(url, request, head, body, is_last=is_last, fresh=True)

    async def _stream_response(self, connection: Connection, request: Request) -> None:
        exchange = request.exchange
        writable = asyncio.Event()
        exchange.on_writable = writable.set
        try:
            while part := await connection.read():
                exchange.write(part)
                while not exchange.writable:
                    writable.clear()
                    await writable.wait()
        except CONNECTION_ERRORS as error:
            self._metrics.count_dropped(request.method, "incomplete_response")
            if not isinstance(error, TimeoutError):  # --proxy-read-timeout also ends idle watches on healthy members
                self._demote(connection.url, error_text(error))
        else:
            exchange.finish()

    def _mark_failed(self, url: Url, cause: str) -> None:
        self._endpoints.mark_failed(url, self._loop.time())
        self._warn("marked endpoint unavailable", url, cause)

    def _demote(self, url: Url, cause: str) -> None:
        """The request itself may have broken the connection, and one client must not make all members unavailable."""
        self._endpoints.demote(url)
        self._warn("lost the connection to an endpoint", url, cause)

    def _warn(self, msg: str, url: Url, cause: str) -> None:
        now_s = self._loop.time()
        if now_s - self._logged_at_s >= LOG_INTERVAL_S:  # a lost member fails all its watches at once
            self._logged_at_s = now_s
            self._log.warn(msg, endpoint=str(url), error=cause)


def _should_buffer(request: Request, response: h11.Response) -> bool:
    """Whether the response is read whole, so that it keeps its Content-Length and a truncated read can be retried."""
    fields = dict(response.headers)
    if request.method == "HEAD" or b"transfer-encoding" in fields:
        return False
    return response.status_code in (204, 304) or int(fields.get(b"content-length", READ_BYTES + 1)) <= READ_BYTES


def _is_watch(request: Request) -> bool:
    waits = request.query.get("wait", [""])[0].lower() in ("1", "t", "true")
    return waits or (request.path.startswith("/v3") and request.path.endswith(("/watch", "/observe")))
