"""Delivers a watch's responses in python-etcd3's form, through an iterator or to a callback."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from kvorum.client import forks
from kvorum.client.blocking.watch import WatchReplies
from kvorum.client.exceptions import Closed, EtcdError
from kvorum.client.settings import log
from kvorum.etcd3.events import WatchResponse, new_event
from kvorum.etcd3.exceptions import translated, translating
from kvorum.pb import rpc_pb2 as rpc


def response_of(reply: rpc.WatchResponse) -> WatchResponse:
    return WatchResponse(reply.header, [new_event(event) for event in reply.events])


class Responses(Iterator[WatchResponse]):
    """Unlike a generator, it continues after an interrupted wait."""

    def __init__(self, replies: WatchReplies) -> None:
        self._replies = replies

    def __next__(self) -> WatchResponse:
        try:
            return self._replies._next_as(response_of)
        except Closed:
            raise StopIteration from None
        except EtcdError:
            with translating():
                raise

    def close(self) -> None:
        self._replies.close()


class CallbackThread:
    """Calls a watch's callback. A forked child starts the thread again."""

    def __init__(
        self, name: str, replies: WatchReplies, callback: Callable[[Any], object], on_end: Callable[[], object]
    ) -> None:
        self._name = name
        self._replies = replies
        self._callback = callback
        self._on_end = on_end
        self._local = threading.local()
        forks.register(self)

    def start(self) -> None:
        if forks.uses_gevent():
            import gevent

            gevent.spawn(self._run)  # it continues in a forked child
        else:
            _running.add(self)
            threading.Thread(target=self._run, name=self._name, daemon=True).start()

    def _after_fork(self) -> None:
        if self in _running and not hasattr(self._local, "is_own_thread"):  # a callback may have forked
            self.start()

    def _run(self) -> None:
        self._local.is_own_thread = True
        result: object = None
        while not isinstance(result, Exception):
            try:
                result = response_of(self._replies.next())
            except Closed:
                break
            except EtcdError as error:
                result = translated(error)
            try:
                self._callback(result)
            except Exception:
                log().exception("a watch's callback has failed")
        _running.discard(self)
        self._on_end()


_running: Final[set[CallbackThread]] = set()
"""Keeps them alive in a forked child, which lacks their threads."""
