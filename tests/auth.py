"""Enables authentication on a server, with a root user."""

from kvorum.client import api
from kvorum.pb import rpc_pb2 as rpc


def enable_auth(db, password):
    db.call(api.USER_ADD, rpc.AuthUserAddRequest(name="root", password=password))
    db.call(api.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    db.call(api.AUTH_ENABLE, rpc.AuthEnableRequest())
