"""Routing, held calls, the shared cache bound and the fields of the namespaces file."""

import pytest

from kvorum import errors
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.proxy.cache.range_cache import CachePool, RangeCache
from kvorum.proxy.keyspaces.held_calls import HeldCalls
from kvorum.proxy.keyspaces.survey import WITHOUT_KEYSPACES, group_by_cluster
from kvorum.proxy.settings.namespaces_file import NamespacesFileError, parse_namespaces_file
from kvorum.proxy.tenants.routing import Copy, Route, choose_route

OLD, NEW = Route("east", 1, 10, 7, 1), Route("west", 2, 20, 7, 2)


@pytest.mark.parametrize(
    ("copies", "previous", "expected"),
    [
        ({OLD: "FROZEN", NEW._replace(epoch=1): "REPLICA"}, None, OLD),
        ({OLD: "FROZEN", NEW: "ACTIVE"}, OLD, NEW),
        ({OLD: "ACTIVE", NEW: "ACTIVE"}, None, NEW),
        ({OLD: "ACTIVE", OLD._replace(cluster="alias"): "ACTIVE"}, None, OLD),
        ({OLD: "ACTIVE"}, NEW._replace(lineage=8), OLD),
        ({OLD: "ACTIVE"}, NEW, "no active copy"),
        ({OLD: "RETIRED"}, OLD, "no active copy"),
        ({OLD: "ACTIVE", OLD._replace(cluster="restored", cluster_id=3): "ACTIVE"}, OLD, "several active copies"),
        ({OLD: "ACTIVE", NEW._replace(lineage=8): "ACTIVE"}, OLD, "unrelated"),
        ({}, OLD, "does not exist"),
    ],
)
def test_route_selection_picks_serving_copy_or_reports_why_not(copies, previous, expected):
    listed = [Copy(route, CatalogEntry.State.Value(state), 1) for route, state in copies.items()]
    chosen = choose_route("a", listed, previous, all_responded=True)
    assert expected in chosen.message if isinstance(expected, str) else chosen == expected


def test_missing_keyspace_is_unavailable_while_a_cluster_is_unreachable():
    assert choose_route("a", [], None, all_responded=False).code == errors.Code.UNAVAILABLE


def test_held_calls_of_any_size_wait_until_their_deadline():
    timers, outcomes = [], []
    held = HeldCalls(lambda: None, lambda: 5.0, lambda _delay, callback: timers.append(callback))
    for size_bytes, give_up_at in ((0, 1.0), (1 << 30, 9.0), (0, 9.0)):
        held.hold(outcomes.append, size_bytes, give_up_at, errors.IS_FROZEN)
    assert outcomes == []
    for timer in timers:
        timer()
    assert outcomes == [errors.IS_FROZEN, None, None]
    assert held.size_bytes == 0


def test_keyspace_caches_share_one_byte_limit():
    pool = CachePool(50_000)
    caches = [RangeCache(pool=pool) for _ in range(20)]
    for number in range(500):
        key, cache = b"%d" % number, caches[number * 7 % 20]
        cache.put((b"", key), key, b"", 1, bytes(1000), 0.0)
        assert cache.get(b"", key, 0.0) is not None
        if number % 50 == 0:
            cache.clear()
        assert pool.size_bytes == sum(each_cache.size_bytes for each_cache in caches) <= 50_000


A = "{name: a, keyspace: a, default: true}"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("tenants: [{name: a, keyspace: A/b, default: true}]", "lower-case"),
        ("tenants: [{name: a, keyspace: a, namespace: a/, default: true}]", "not both"),
        ("tenants: [{name: a, keyspace: a, users: [u]}]", "users of its own"),
        ("tenants: [{name: a, keyspace: a, default: true, limits: {bytes: 1}}]", "--quota"),
        (f"tenants: [{A}, {{name: b, keyspace: a, authorities: [b]}}]", "already"),
        (f"tenants: [{A}, {{name: b, namespace: b/, users: [b]}}]", "identified by users"),
        (f"tenants: [{A}]\nclusters: []", "omit it"),
        (f"tenants: [{A}]\nclusters: [{{name: c, endpoints: []}}]", "no endpoint"),
        (f"tenants: [{A}]\nclusters: [{{name: c, endpoints: ['ftp://h:1']}}]", "unknown scheme"),
        (f"tenants: [{A}]\nclusters: [{{name: c, endpoints: ['h:1'], tls: {{cert: c}}}}]", "together"),
        (f"tenants: [{A}]\nclusters: [{{name: c, endpoints: ['h:1'], tls: {{}}}}]", "needs cacert"),
        (f"tenants: [{A}]\nclusters: [{{name: c, endpoints: ['h:1']}}, {{name: c, endpoints: ['h:2']}}]", "twice"),
    ],
)
def test_invalid_keyspace_or_cluster_config_is_rejected(text, error):
    with pytest.raises(NamespacesFileError, match=error):
        parse_namespaces_file(text, "file")


def test_superseded_or_unrelated_active_copy_is_not_routed_to():
    old, later, unrelated = Route("a", 1, 1, 7, 1), Route("b", 2, 2, 7, 9), Route("c", 3, 3, 8, 1)
    superseded = [Copy(old, CatalogEntry.ACTIVE, 1), Copy(later, CatalogEntry.RETIRED, 1)]
    assert "latest epoch" in choose_route("k", superseded, None, all_responded=True).message
    moving = [Copy(unrelated, CatalogEntry.ACTIVE, 1), Copy(later, CatalogEntry.REPLICA, 1)]
    assert choose_route("k", moving, later, all_responded=True).code == Code.UNAVAILABLE
    assert choose_route("k", moving[:1], later, all_responded=False) == unrelated


@pytest.mark.parametrize(
    ("ids", "groups"),
    [
        ({"a": 1, "b": 1}, {}),
        ({"a": 1, "b": 2, "c": 1}, {1: ("a", "c"), 2: ("b",)}),
        ({"a": WITHOUT_KEYSPACES, "c": 2}, {2: ("c",)}),
    ],
    ids=["one cluster", "source and standby", "etcd and standby"],
)
def test_endpoints_are_grouped_by_cluster(ids, groups):
    assert group_by_cluster("abc", ids) == groups
