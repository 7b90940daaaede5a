"""The division of a memory limit, and where the limit comes from."""

from itertools import pairwise
from unittest.mock import Mock

import pytest

from kvorum.base.runtime import memory
from kvorum.base.runtime.memory import MEMBER, MIB, PROXY, UNLIMITED, member_plan, proxy_plan

GIB = 1024 * MIB
V1 = "3:memory:/a\n2:cpu,cpuacct:/a\n0::/"
PLANS = {
    "member": (member_plan(), MEMBER, {"front audit": 0, "apply audit": 0}),
    "audited member with 4 fronts": (member_plan(4, has_audit=True), MEMBER, {"front": 4, "front audit": 4}),
    "proxy": (proxy_plan(), PROXY, {"supervisor": 0, "worker audit": 0}),
    "audited proxy with 3 workers": (proxy_plan(3, has_audit=True), PROXY, {"worker": 3, "worker audit": 3}),
}


@pytest.fixture(autouse=True)
def own_shares(monkeypatch):
    monkeypatch.setattr(memory, "shares", memory.Shares())


@pytest.mark.parametrize(("plan", "table", "counts"), PLANS.values(), ids=PLANS)
def test_caches_and_the_clients_pool_each_fit_in_the_limit_and_grow_with_it(plan, table, counts):
    limits = [*range(plan.min_bytes, plan.full_bytes, 77 * MIB), plan.full_bytes - 1, plan.full_bytes, 100 * GIB]
    for limit_bytes in limits:
        sizes = plan.sizes(limit_bytes)
        total = sum(MIB * size * counts.get(name, 1) for name, size in table.code_mib.items())
        pools, *caches = (
            sum(sizes[share.name] * counts.get(name, 1) for name in share.holders) for share in table.shares
        )
        min_pools = MIB * table.shares[0].min_mib * counts.get(table.shares[0].holders[0], 1)
        assert total + sum(caches) + min_pools <= limit_bytes
        # With its code, a server can hold what takes 60 % of the limit before its heaviest clients are rejected.
        assert 0.6 * limit_bytes <= total + 0.8 * pools and total + 1.1 * pools < limit_bytes
    for smaller, larger in pairwise([*map(plan.sizes, limits)]):
        assert all(smaller[name] <= larger[name] for name in smaller)


@pytest.mark.parametrize(("limit_mib", "memtable_mib"), [(200, 16), (380, 16), (512, 20), (921, 32), (100_000, 32)])
def test_memtables_have_their_full_size_from_a_container_of_1_gib(limit_mib, memtable_mib):
    assert member_plan().sizes(limit_mib * MIB)["write_buffer"] // MIB == memtable_mib


def test_without_a_limit_response_sizes_are_unlimited_but_buffers_and_clients_are_not():
    unlimited = {name for name, size in member_plan().sizes(0).items() if size == UNLIMITED}
    assert unlimited == {"tokens", "whole_response", "stored_state"}


@pytest.mark.parametrize(
    ("text", "expected"), [("", None), ("0", 0), ("512MiB", 512 * MIB), ("1Gi", GIB), ("1.5 GB", 1_500_000_000)]
)
def test_limit_accepts_the_usual_units(text, expected):
    assert member_plan().parse_limit(text) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("512", rf"at least {member_plan().min_bytes // MIB}MiB"),
        ("100MiB", rf"at least {member_plan().min_bytes // MIB}MiB"),
        ("-1", "must be a size"),
        ("lots", "must be a size"),
    ],
)
def test_small_or_malformed_limit_is_rejected_with_the_remedy(text, message):
    with pytest.raises(ValueError, match=f"--memory-limit .*{message}"):
        member_plan().parse_limit(text)


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/a/b", {"a/b/memory.max": "max"}, 0),
        ("0::/a/b", {"a/b/memory.max": str(2 * GIB), "a/memory.max": str(GIB)}, GIB),
        ("0::/a", {"a/memory.max": str(2 * GIB), "a/memory.high": str(GIB)}, GIB),
        ("0::/path/on/the/host", {"memory.max": str(GIB)}, GIB),
        (V1, {"memory/a/memory.limit_in_bytes": str(GIB)}, GIB),
        (V1, {"memory/a/memory.limit_in_bytes": "9223372036854771712"}, 0),
        (V1, {"memory/memory.stat": f"rss 5\nhierarchical_memory_limit {GIB}\ntotal_rss 5\n"}, GIB),
        (V1, {"memory/memory.stat": "rss 5\nhierarchical_memory_limit 9223372036854771712\n"}, 0),
        (V1, {"memory/memory.stat": "rss 5\n"}, 0),
        ("", {}, 0),
    ],
)
def test_default_limit_is_the_lowest_of_the_cgroups_less_a_margin(host, membership, files, expected):
    host(membership, files)
    log = Mock()
    assert member_plan().activate(None, log) == int(expected * 0.9) == memory.shares.limit_bytes
    assert not log.warn.called
    assert member_plan().activate(0, log) == 0


@pytest.mark.parametrize("plan", [member_plan(), memory.proxy_plan()], ids=["member", "proxy"])
@pytest.mark.parametrize(("flag", "expected"), [(12 * GIB, int(0.9 * GIB)), (GIB, GIB), (600 * MIB, 600 * MIB)])
def test_lower_of_the_flag_and_the_cgroups_limit_holds(host, plan, flag, expected):
    host("0::/", {"memory.max": str(GIB)})
    log = Mock()
    assert plan.activate(flag, log) == expected
    assert log.warn.called == (flag != expected)


def test_small_detected_limit_is_a_warning_and_gives_the_minimum_shares(host):
    host("0::/", {"memory.max": str(200 * MIB)})
    log, plan = Mock(), member_plan()
    plan.activate(None, log)
    assert log.warn.call_args.kwargs == {"limit_mib": 180, "minimum_mib": plan.min_bytes // MIB}
    assert memory.shares.clients == plan.sizes(plan.min_bytes)["clients"]
