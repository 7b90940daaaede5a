"""Periodically replaces a transport's endpoints with the members' client URLs (--endpoints-auto-sync-interval)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from kvorum.base.protocol.methods import MEMBER_LIST
from kvorum.base.telemetry.log_interface import Log
from kvorum.base.upstream.endpoints import Endpoint, parse_endpoint
from kvorum.base.upstream.interfaces import Call
from kvorum.base.upstream.login import is_login_error
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.upstream.upstream import Upstream
from kvorum.pb.rpc_pb2 import Member, MemberListRequest, MemberListResponse

REQUEST: Final = MemberListRequest(linearizable=True).SerializeToString()


def endpoints_of(members: Sequence[Member]) -> tuple[Endpoint, ...]:
    """The client URLs of the voters that have started."""
    urls = [url for member in members if member.name and not member.isLearner for url in member.clientURLs]
    endpoints: dict[Endpoint, None] = {}
    for url in urls:
        try:
            endpoints[parse_endpoint(url)] = None
        except ValueError:
            continue  # a malformed advertised URL
    return tuple(endpoints)


class EndpointSync:
    """Lists the members every `interval_s`. An error or an empty list changes nothing.

    `call` adds the credentials, and its owner reports login errors.
    """

    def __init__(self, upstream: Upstream, interval_s: float, logger: Log, call: Call) -> None:
        self._call = call
        self._last_error = ""
        self._upstream = upstream
        self._interval_s = interval_s
        self._logger = logger
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(interval_s, self._list_members)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _list_members(self) -> None:
        self._call(
            MEMBER_LIST,
            REQUEST,
            parsing_callback(MemberListResponse, self._on_member_list),
            (),
            max(1.0, self._interval_s),
        )

    def _on_member_list(self, code: int, text: str, response: MemberListResponse) -> None:
        if self._timer is None:
            return
        self._timer = self._loop.call_later(self._interval_s, self._list_members)
        last_error, self._last_error = self._last_error, text
        if code:
            if text != last_error and not is_login_error(text):
                self._logger.warn("cannot get the members of the cluster", code=code, error=text)
            return
        endpoints = endpoints_of(response.members)
        if endpoints:
            self._upstream.search.merge_with_standby(endpoints, self._replace)

    def _replace(self, endpoints: Sequence[Endpoint]) -> None:
        if set(endpoints) != set(self._upstream.endpoints.all):
            self._logger.info(
                "synced endpoints with the member list", endpoints=[endpoint.address for endpoint in endpoints]
            )
            self._upstream.replace(endpoints)
