"""Reads a role as a client does."""

from kvorum.pb.identity_pb2 import RoleGetResponse


def permissions_of(users, role):
    return RoleGetResponse.FromString(users.encode_permissions(role))
