"""A new RPC with a key must be added to the tables whose omission would go unnoticed."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvorum.client import api
from kvorum.client.layers.namespace import PrefixedCore
from kvorum.pb import election_pb2, lock_pb2, rpc_pb2, usage_pb2
from kvorum.server.audit.records import _DESCRIBERS

WITH_KEY = {
    f"/{service.full_name}/{method.name}"
    for file in (rpc_pb2, lock_pb2, election_pb2, usage_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if "key" in method.input_type.fields_by_name
}
# Permissions belong to the whole keyspace, so their keys get no prefix.
CLIENT_METHODS = [
    method
    for method in vars(api).values()
    if isinstance(method, api.Method) and method.path in WITH_KEY - {api.ROLE_REVOKE_PERMISSION.path}
]


def test_audit_log_describes_every_rpc_with_a_key():
    assert api.PUT.path in WITH_KEY
    assert _DESCRIBERS.keys() >= WITH_KEY


@pytest.mark.parametrize("method", CLIENT_METHODS, ids=lambda method: method.path)
def test_client_namespace_prefixes_every_rpc_with_a_key(method):
    core = AsyncMock()
    core.call.return_value = method.reply()
    asyncio.run(PrefixedCore(core, b"app/").call(method, method.request(key=b"k")))
    assert core.call.call_args.args[1].key == b"app/k"
