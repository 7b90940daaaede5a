"""Builds watch requests, and extracts the events of responses."""

from __future__ import annotations

from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse


def create(**fields: object) -> WatchRequest:
    return WatchRequest(create_request=WatchCreateRequest(**fields))  # type: ignore[arg-type]  # a create's fields


def events_of(replies: list[WatchResponse], watch_id: int = 0) -> list[Event]:
    return [event for reply in replies if reply.watch_id == watch_id for event in reply.events]
