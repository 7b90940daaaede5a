"""The indirect routes of a rule test to kvorum: through a gateway and a proxy, in a keyspace, or as a prefix tenant.

Each test runs directly and, in `make test`, on one of these. `make test-full` runs it on all that apply.
"""

import contextlib
import inspect
import itertools
import json
import os
import re
import tempfile
from collections.abc import Iterator
from typing import Final, NamedTuple

import pytest

from kvorum import Client
from kvorum.client.operator_api import CREATE
from kvorum.pb.operator_pb2 import CreateRequest
from loadtest.harness.launcher import Server
from tests.servers import start_in_process_proxy
from tests.waiting import DEADLINE_S

PROXIED = "proxied_server"
KEYSPACE = "keyspace_server"
TENANT = "tenant_server"

MODULES: Final = frozenset(
    f"tests.differential.test_{name}"
    for name in (
        "auth",
        "compact_hash",
        "grpc",
        "lease",
        "locks",
        "maintenance",
        "members",
        "put_delete",
        "range",
        "revisions",
        "txn",
        "users",
        "watch",
        "watch_events",
    )
)


class ExternalProxy(NamedTuple):
    """A proxy that other clients may use concurrently."""

    address: str
    member: str
    """Address of the member behind it if this run, and no other, may compact there; otherwise empty."""


def _external_proxy() -> ExternalProxy | None:
    address = os.environ.get("KVORUM_PROXY", "")
    return ExternalProxy(address, os.environ.get("KVORUM_MEMBER", "")) if address else None


EXTERNAL_PROXY: Final = _external_proxy()

SECOND_KEYSPACE: Final = os.environ.get("KVORUM_SECOND_KEYSPACE", "")
"""If set, KVORUM_PROXY leads to a keyspace, and this address to another for the rows that enable authentication."""

_CLUSTER_LEVEL_CALL: Final = re.compile(r"\b(Hash|Defragment|MoveLeader|Downgrade|Member[A-Z]\w+)Request")

_COMPACT_CALL: Final = "api.compact("
"""Source text that marks a test that tolerates concurrent writes, but not concurrent compactions."""

_NEEDS_EXCLUSIVE_STORE: Final = re.compile("revision|compact|progress|T9|two_changes|too_large", re.IGNORECASE)
"""Source text that marks a key or watch test that counts revisions, compacts, or is covered by the proxy's own tests: a
namespace bounds open-ended ranges (T9), and its prefix counts towards the request size."""

_CHECK_ONLY_EVENTS: Final = frozenset({"test_WE12_revoke_deletes_all_lease_keys_at_one_revision_in_key_order"})
"""Tests whose source mentions `revision` but that do not count revisions."""

_COUNTS_REVISIONS: Final = "counts revisions, which are cluster-wide"
_HASHES_STORE: Final = "hashes the whole store, which tenants may not do and which holds other tenants' keys"
EXCLUSIVE_STORE_TESTS: Final = {
    "test_L20_revoke_deletes_the_keys_in_one_revision": (
        f"{_COUNTS_REVISIONS}; WE12 checks the deletes through their events"
    ),
    "test_C1_C3_compact_rejects_future_and_compacted_revisions_and_returns_current": (
        f"{_COUNTS_REVISIONS}; and tenants may not call Compact"
    ),
    "test_H6_hashkv_rejects_future_and_compacted_revisions": _HASHES_STORE,
    "test_H6_H8_hashkv_at_compacted_revision_returns_hash_stored_by_compaction": _HASHES_STORE,
    "test_H7_hashkv_reports_the_hashed_revision": _HASHES_STORE,
    "test_H12_hash_changes_with_the_store": _HASHES_STORE,
}
"""Lease and compaction tests that fail with concurrent tenants, with the reason. Tests that restart a server, list all
leases or need an empty store have a dedicated server and never run through a proxy."""

_SERVED_BY_PROXY: Final = re.compile(r"MemberListRequest|\bmembers\(|member_id\(|/version|/v3/")
"""Source text that marks a test of a call that a proxy serves itself (PX1) or does not serve."""

_NOT_FOR_TENANTS: Final = ("_auth", "_grpc", "_maintenance", "_members", "_revisions", "_users")


def indirect_routes(metafunc: pytest.Metafunc) -> list[str]:
    """The routes that apply to a test, as names of fixtures. A run at an external proxy has only that proxy's."""
    module = metafunc.module.__name__
    fixtures = set(metafunc.fixturenames)
    source = inspect.getsource(metafunc.function) if module in MODULES else ""
    if not source or _SERVED_BY_PROXY.search(source):
        return []
    routes = [PROXIED]
    if not _CLUSTER_LEVEL_CALL.search(source) and "auth_server" not in fixtures:
        routes.append(KEYSPACE)
    if not module.endswith(_NOT_FOR_TENANTS) and "realm_off" not in fixtures and _tolerates_tenants(metafunc, source):
        routes.append(TENANT)
    if EXTERNAL_PROXY is None:
        return routes
    return [route for route in routes if route == (KEYSPACE if SECOND_KEYSPACE else TENANT)]


def _tolerates_tenants(metafunc: pytest.Metafunc, source: str) -> bool:
    name = metafunc.function.__name__
    if _COMPACT_CALL in source:
        return EXTERNAL_PROXY is None or EXTERNAL_PROXY.member != ""
    if metafunc.module.__name__.endswith(("_lease", "_compact_hash")):
        return name not in EXCLUSIVE_STORE_TESTS
    return name in _CHECK_ONLY_EVENTS or _NEEDS_EXCLUSIVE_STORE.search(source) is None


_keyspace_numbers = itertools.count(1)


@contextlib.contextmanager
def start_keyspace_proxy(member: Server) -> Iterator[Server]:
    """A proxy that leads to a new keyspace."""
    number = next(_keyspace_numbers)
    name = f"keyspace{number}"
    with Client(member.address, timeout=DEADLINE_S) as operator:
        operator.call(CREATE, CreateRequest(name=name, nonce=number, lineage=number, settings={"quota_bytes": 2 << 30}))
    with start_tenant_proxy(member, keyspace=name) as proxy:
        yield proxy


@contextlib.contextmanager
def start_tenant_proxy(member: Server, **tenant: str) -> Iterator[Server]:
    """A proxy at which every client is this tenant."""
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"tenants": [{"name": "tenant", "authorities": ["127.0.0.1", "localhost"], **tenant}]}, file)
        file.flush()
        with start_in_process_proxy([member.address], {"namespaces-file": file.name}) as proxy:
            yield proxy
