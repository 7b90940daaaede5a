"""The HTTP paths of the JSON gateway, and the calls behind them."""

from __future__ import annotations

from typing import Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvorum.methods import JSON_PATHS
from kvorum.pb import election_pb2, lock_pb2, rpc_pb2


class JsonRoute(NamedTuple):
    """One call: its gRPC path, the types of its messages, and which sides of it stream."""

    path: str
    request: type[Message]
    reply: type[Message]
    client_streaming: bool
    server_streaming: bool


def _methods() -> dict[str, JsonRoute]:
    methods: dict[str, JsonRoute] = {}
    for file in (rpc_pb2.DESCRIPTOR, lock_pb2.DESCRIPTOR, election_pb2.DESCRIPTOR):
        for service in file.services_by_name.values():
            for method in service.methods:
                path = f"/{service.full_name}/{method.name}"
                methods[path] = JsonRoute(
                    path,
                    GetMessageClass(method.input_type),
                    GetMessageClass(method.output_type),
                    method.client_streaming,
                    method.server_streaming,
                )
    return methods


METHODS: Final = _methods()
"""gRPC path -> every method of the API's services; the metrics count by them too."""

ROUTES: Final = {http_path: METHODS[path] for http_path, path in JSON_PATHS.items()}
"""HTTP path -> the call."""
