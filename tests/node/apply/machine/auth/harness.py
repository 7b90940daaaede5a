"""An auth store that saves its rows in memory, and requests for it."""

import pytest

from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.role_sets import merge
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.mvcc.steps import run_to_end
from kvorum.node.links.requests import AuthMethod, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission


class PersistedAuth:
    """An `AuthStore` whose rows are saved in a dict, in place of the database."""

    def __init__(self):
        self.rows = {}
        self.users = AuthStore([])

    def __call__(self, request):
        for key, value in self.users.execute(request):
            if value is None:
                del self.rows[key]
            else:
                self.rows[key] = value

    def rejection(self, request):
        before = dict(self.rows), self.users.revision
        with pytest.raises(ApiError) as caught:
            self(request)
        assert (self.rows, self.users.revision) == before
        return caught.value.status

    def reopened(self):
        return AuthStore(sorted(self.rows.items()))


H1, H2 = "aDE=", "aDI="
"""Hashes as requests have them: of h1 and h2."""


def caller_of(name, revision=0, method=AuthMethod.CERTIFICATE):
    return pack_user(name, revision, method)


def grant(role, type_, key, end=b""):
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=type_, key=key, range_end=end))


def merged(permissions):
    return run_to_end(merge(permissions))
