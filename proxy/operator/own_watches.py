"""The proxy's own watches. Those of one core share a stream, since a member may limit a connection's streams."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable

from kvorum import errors
from kvorum.base.protocol.methods import WATCH
from kvorum.base.upstream.login import is_login_error
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.client.core import Core
from kvorum.client.exceptions import error_from_status
from kvorum.client.watch import parse_cancel_reason
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse
from kvorum.proxy.forward.calls import StreamCallbacks

OnResponse = Callable[[WatchResponse], None]


class OwnWatches:
    """Unlike the client's watches, these do not resume or join fragments: their owners must know of each gap, and must
    not hold a whole large revision."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._stream: ClientStream | None = None
        self._ids = itertools.count(1)
        self._watches: dict[int, tuple[OnResponse, asyncio.Future[tuple[int, str]]]] = {}

    async def run(self, create: WatchCreateRequest, on_response: OnResponse) -> None:
        """Returns when the stream is lost. Raises Compacted, or another EtcdError if the member rejects a watch."""
        await self._core.log_in(self._core.timeout_s)  # otherwise several watches could be waiting in `open`
        if self._stream is None:
            self._stream, _ = await self._core.open(WATCH, StreamCallbacks(self._on_message, self._close))
        watch_id = create.watch_id = next(self._ids)
        _, closed = self._watches[watch_id] = on_response, asyncio.get_running_loop().create_future()
        try:
            self._send(WatchRequest(create_request=create))
            code, text = await closed
        finally:
            # Until it is canceled, a compacted watch keeps the member from reporting progress on its stream (W16).
            self._watches.pop(watch_id, None)
            self._send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)))
        if code not in (Code.OK, Code.CANCELLED, Code.UNAVAILABLE):
            raise error_from_status(code, text)

    def request_progress(self) -> None:
        """All watches get the response, including any that the member has not created yet."""
        self._send(WatchRequest(progress_request=WatchProgressRequest()))

    def _send(self, request: WatchRequest) -> None:
        if self._stream is not None:
            self._stream.send(request.SerializeToString())

    def _on_message(self, message: bytes) -> None:
        response = WatchResponse.FromString(message)
        for watch_id in list(self._watches) if response.watch_id == -1 else self._watches.keys() & {response.watch_id}:
            if not response.canceled:
                self._watches[watch_id][0](response)
            elif response.compact_revision:
                self._finish(watch_id, *errors.COMPACTED)
            else:  # A rejection does not identify its watch, and only a new stream can have a new token.
                if is_login_error(response.cancel_reason):
                    self._core.invalidate_token(self._core.token)
                self._close(*parse_cancel_reason(response.cancel_reason))
                return

    def _close(self, code: int, text: str, _trailers: object = None) -> None:
        stream, self._stream = self._stream, None
        for watch_id in list(self._watches):
            self._finish(watch_id, code, text)
        if stream is not None:
            stream.cancel()

    def _finish(self, watch_id: int, code: int, text: str) -> None:
        _, closed = self._watches.pop(watch_id)
        if not closed.cancelled():
            closed.set_result((code, text))
