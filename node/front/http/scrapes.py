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


class ScrapeQueue:
    """The queue of pending scrapes.

    One response is rendered at a time and shared by all requests that arrived before its collection started. So no
    scraper gets stale values, and a hundred scrapers cost as much as two.
    """

    def __init__(
        self, member: MemberView, local_metrics: Callable[[], MetricValues], run_in_thread: RunInThread
    ) -> None:
        """`local_metrics` returns the metrics that only this process has and that are not summed."""
        self._member = member
        self._local_metrics = local_metrics
        self._run_in_thread = run_in_thread
        self._waiting: list[Request] = []
        self._busy = False

    def add(self, request: Request) -> None:
        self._waiting.append(request)
        if not self._busy:
            self._start_scrape()

    def _start_scrape(self) -> None:
        self._busy = True
        requests, self._waiting = self._waiting, []
        self._member.gather_states(lambda states: self._on_states(requests, states))

    def _on_states(self, requests: list[Request], states: States) -> None:
        member = self._member
        cluster = member.cluster_version()
        metrics = {
            **member_metrics(
                member_id=member.member_id,
                api_version=API_VERSION,
                cluster_version=cluster.rpartition(".")[0] if cluster else None,
            ),
            **self._local_metrics(),
        }
        by_process = {process: state["metrics"] for process, state in states.items()}
        accepts_gzip_flags = [accepts_gzip(request.header(b"accept-encoding") or "") for request in requests]

        def work() -> tuple[bytes, bytes] | str:
            try:
                # Imported lazily: see exporter.py.
                from kvorum.node.front.http.exporter import render
                from kvorum.node.front.http.process_metrics import process_metrics_of

                page = render(by_process, member.processes(), {**metrics, **process_metrics_of(member.pids())})
            except LOAD_ERRORS as error:
                return f"cannot render the metrics: {error}\n"
            return page, gzip.compress(page, GZIP_LEVEL, mtime=0) if any(accepts_gzip_flags) else b""

        self._run_in_thread(work, lambda pages: self._respond(requests, accepts_gzip_flags, pages))

    def _respond(
        self, requests: list[Request], accepts_gzip_flags: list[bool], pages: tuple[bytes, bytes] | str
    ) -> None:
        """`pages` is the plain and the compressed page, or an error."""
        for request, wants_gzip in zip(requests, accepts_gzip_flags, strict=True):
            if isinstance(pages, str):
                request.text(503, pages)
            elif wants_gzip:
                request.respond(200, ((b"Content-Encoding", b"gzip"), CONTENT_TYPE), pages[1])
            else:
                request.respond(200, (CONTENT_TYPE,), pages[0])
        self._busy = False
        if self._waiting:
            self._start_scrape()


def accepts_gzip(accept_encoding: str) -> bool:
    """Whether an Accept-Encoding header allows gzip (RFC 9110, section 12.5.3)."""
    for part in accept_encoding.split(","):
        coding, *parameters = [piece.strip().lower() for piece in part.split(";")]
        if coding in ("gzip", "*"):
            return not any(_ZERO_WEIGHT.fullmatch(parameter) for parameter in parameters)
    return False
