"""Rewrites the key ranges of role permissions for a proxy namespace, in place."""

from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import RoleGetResponse
from kvorum.pb.rpc_pb2 import AuthRoleGrantPermissionRequest
from kvorum.proxy.namespaces.namespace import Namespace


def prefix_grant(namespace: Namespace, request: AuthRoleGrantPermissionRequest) -> None:
    if request.HasField("perm"):  # the server rejects a missing one (A41)
        perm = request.perm
        perm.key, perm.range_end = namespace.interval(perm.key, perm.range_end)


def strip_role(namespace: Namespace, response: RoleGetResponse) -> None:
    """Clips the role's permissions to the namespace."""
    for permissions in (response.perm, response.per_user):
        inside = []
        for perm in permissions:
            interval = namespace.strip_interval(perm.key, perm.range_end)
            if interval is not None:
                inside.append(Permission(permType=perm.permType, key=interval[0], range_end=interval[1]))
        del permissions[:]
        permissions.extend(inside)
