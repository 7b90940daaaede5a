"""Selects the rule tests that also run through a gateway and a proxy: all except HTTP tests and calls that a proxy
serves itself."""

import inspect
import os
import re
from typing import Final, NamedTuple

import pytest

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
    """An already running proxy that another test run uses concurrently."""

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


def runs_through_proxy(metafunc: pytest.Metafunc) -> bool:
    """Whether the test also runs through a proxy. At a shared proxy it must tolerate concurrent writes."""
    if metafunc.module.__name__ not in MODULES:
        return False
    source = inspect.getsource(metafunc.function)
    if _SERVED_BY_PROXY.search(source) is not None:
        return False
    if SECOND_KEYSPACE:
        return _CLUSTER_LEVEL_CALL.search(source) is None
    if {"realm_off", "auth_server"} & set(metafunc.fixturenames) and EXTERNAL_PROXY is not None:
        return False  # enabling authentication would lock out the other tenants
    return EXTERNAL_PROXY is None or _tolerates_other_tenants(metafunc, source, EXTERNAL_PROXY)


def _tolerates_other_tenants(metafunc: pytest.Metafunc, source: str, shared: ExternalProxy) -> bool:
    name = metafunc.function.__name__
    if _COMPACT_CALL in source:
        return shared.member != ""
    if metafunc.module.__name__.endswith(("_lease", "_compact_hash")):
        return name not in EXCLUSIVE_STORE_TESTS
    return name in _CHECK_ONLY_EVENTS or _NEEDS_EXCLUSIVE_STORE.search(source) is None
