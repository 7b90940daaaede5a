"""Serves /metrics scrapes in the front: queries the member's processes and renders in a thread (HT16)."""

from __future__ import annotations

import gzip
import re
from collections.abc import Callable
from typing import Final

from kvorum import API_VERSION
from kvorum.node.front.http.interfaces import MemberView, States
from kvorum.node.front.http.metrics import member_metrics
from kvorum.node.links.stats import MetricValues
from kvorum.runtime.lazy_imports import LOAD_ERRORS
from kvorum.runtime.side_thread import RunInThread
from kvorum.wire.exchange import Request

CONTENT_TYPE: Final = (b"Content-Type", b"text/plain; version=0.0.4; charset=utf-8")

GZIP_LEVEL: Final = 1  # 120 KiB shrink to 6 KiB in 0.3 ms; level 9 takes ten times as long and saves 1 KiB

_ZERO_WEIGHT: Final = re.compile(r"q\s*=\s*0(\.0*)?")


class Scrapes:
    """The queue of pending scrapes.

    One response is rendered at a time and shared by all requests that arrived before its collection started. So no
    scraper gets stale values, and a hundred scrapers cost as much as two.
    """

    def __init__(self, member: MemberView, own_metrics: Callable[[], MetricValues], run_in_thread: RunInThread) -> None:
        """`own_metrics` returns the metrics that only this process has and that are not summed."""
        self._member = member
        self._own_metrics = own_metrics
        self._run_in_thread = run_in_thread
        self._waiting: list[Request] = []
        self._busy = False

    def add(self, request: Request) -> None:
        """Queues a scrape."""
        self._waiting.append(request)
        if not self._busy:
            self._begin()

    def _begin(self) -> None:
        self._busy = True
        requests, self._waiting = self._waiting, []
        self._member.gather(lambda states: self._on_states(requests, states))

    def _on_states(self, requests: list[Request], states: States) -> None:
        member = self._member
        cluster = member.cluster_version()
        figures = {
            **member_metrics(
                member_id=member.member_id,
                api_version=API_VERSION,
                cluster_version=cluster.rpartition(".")[0] if cluster else None,
            ),
            **self._own_metrics(),
        }
        by_process = {process: state["metrics"] for process, state in states.items()}
        zipped = [takes_gzip(request.header(b"accept-encoding") or "") for request in requests]

        def work() -> tuple[bytes, bytes] | str:
            try:
                # Imported lazily: see exporter.py.
                from kvorum.node.front.http.exporter import render
                from kvorum.node.front.http.process_metrics import metrics_of

                page = render(by_process, member.processes(), {**figures, **metrics_of(member.pids())})
            except LOAD_ERRORS as error:
                return f"cannot render the metrics: {error}\n"
            return page, gzip.compress(page, GZIP_LEVEL, mtime=0) if any(zipped) else b""

        self._run_in_thread(work, lambda pages: self._answer(requests, zipped, pages))

    def _answer(self, requests: list[Request], zipped: list[bool], pages: tuple[bytes, bytes] | str) -> None:
        """`pages` is the plain and the compressed page, or an error."""
        for request, wants_packed in zip(requests, zipped, strict=True):
            if isinstance(pages, str):
                request.text(503, pages)
            elif wants_packed:
                request.respond(200, ((b"Content-Encoding", b"gzip"), CONTENT_TYPE), pages[1])
            else:
                request.respond(200, (CONTENT_TYPE,), pages[0])
        self._busy = False
        if self._waiting:
            self._begin()


def takes_gzip(accept_encoding: str) -> bool:
    """Whether an Accept-Encoding header allows gzip (RFC 9110, section 12.5.3)."""
    for part in accept_encoding.split(","):
        coding, *parameters = [piece.strip().lower() for piece in part.split(";")]
        if coding in ("gzip", "*"):
            return not any(_ZERO_WEIGHT.fullmatch(parameter) for parameter in parameters)
    return False
