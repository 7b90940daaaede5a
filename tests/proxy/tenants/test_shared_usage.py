"""Usage counters shared between workers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.base.protocol.methods import RANGE
from kvorum.errors import ApiError, Code
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.shared_usage import ROWS, Field, SharedUsage


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[list[SharedUsage]]:
    opened = [SharedUsage(str(tmp_path / "tenants"), index, 3) for index in range(3)]
    yield opened
    for shared_usage in opened:
        shared_usage.close()


def test_watch_count_is_summed_over_workers(workers: list[SharedUsage]) -> None:
    rows = [shared_usage.row("alpha") for shared_usage in workers]
    for row, count in zip(rows, (5, 7, -2), strict=True):
        row.column(Field.WATCHES).add(count)
    assert [row.column(Field.WATCHES).total() for row in rows] == [10, 10, 10]


def test_each_tenant_has_its_own_counters(workers: list[SharedUsage]) -> None:
    names = [f"tenant-{number}" for number in range(2000)]
    for number, name in enumerate(names):
        workers[number % 3].row(name).column(Field.WATCHES).add(number + 1)
    assert [workers[0].row(name).column(Field.WATCHES).total() for name in names] == list(range(1, 2001))
    assert len(names) < ROWS


def test_restarted_worker_resets_its_watch_count(workers: list[SharedUsage], tmp_path: Path) -> None:
    first, second, _ = [shared_usage.row("alpha") for shared_usage in workers]
    first.column(Field.WATCHES).add(3)
    second.column(Field.WATCHES).add(4)
    second.column(Field.REQUESTS_PAID_AT).set(7)
    restarted = SharedUsage(str(tmp_path / "tenants"), 1, 3)
    try:
        assert first.column(Field.WATCHES).total() == 3
        assert first.column(Field.REQUESTS_PAID_AT).maximum() == 7
        restarted.row("alpha").column(Field.WATCHES).add(1)
        assert first.column(Field.WATCHES).total() == 4
    finally:
        restarted.close()


def test_limits_hold_for_all_workers_together(workers: list[SharedUsage]) -> None:
    entry = TenantEntry(name="a", namespace=b"a/", default=True, limits=Limits(requests_per_second=10, watches=4))
    now = 0.0
    tenants = [PrefixTenant(entry, lambda: now, shared_usage.row("a")) for shared_usage in workers]

    def admitted(calls: int) -> int:
        count = 0
        for number in range(calls):
            try:
                tenants[number % 3].admit(RANGE, b"")
            except ApiError as error:
                assert error.status.code == Code.RESOURCE_EXHAUSTED
            else:
                count += 1
        return count

    assert admitted(60) == 10
    now = 0.5
    assert admitted(60) == 5
    now = 10.0
    for number in range(4):
        tenants[number % 3].open_watch()
    for tenant in tenants:
        with pytest.raises(ApiError) as raised:
            tenant.open_watch()
        assert raised.value.status.message == 'tenant "a" is over its limit: watches is 4'
    tenants[0].close_watches(2)
    tenants[1].open_watch()
