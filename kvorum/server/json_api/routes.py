"""Maps the JSON gateway's HTTP paths to RPCs and their message types."""

from __future__ import annotations

from typing import Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvorum.base.protocol.methods import JSON_PATHS, OPERATOR_EDIT_REVOCATIONS, ROLE_GET, USER_CHANGE_PASSWORD, USER_GET
from kvorum.pb import election_pb2, identity_pb2, lock_pb2, operator_pb2, rpc_pb2


class JsonRoute(NamedTuple):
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
"""All RPCs by gRPC path. Also used for metric labels."""

ROUTES: Final = {http_path: METHODS[path] for http_path, path in JSON_PATHS.items()}
# The console also reads kvorum's own fields, which strict clients of etcd's paths would reject as unknown.
ROUTES["/v3/kvorum/role/get"] = METHODS[ROLE_GET]._replace(reply=identity_pb2.RoleGetResponse)
ROUTES["/v3/kvorum/user/get"] = METHODS[USER_GET]._replace(reply=identity_pb2.UserGetResponse)
ROUTES["/v3/kvorum/user/changepw"] = METHODS[USER_CHANGE_PASSWORD]._replace(
    reply=identity_pb2.UserChangePasswordResponse
)

EDIT_REVOCATIONS: Final = JsonRoute(
    OPERATOR_EDIT_REVOCATIONS, operator_pb2.EditRevocationsRequest, operator_pb2.IdentitiesResponse, False, False
)
"""The console revokes the name of a user that it deletes. Only members serve that."""
ROUTES["/v3/kvorum/revocations/edit"] = EDIT_REVOCATIONS
