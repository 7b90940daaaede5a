"""The number of usable CPUs under a cgroup quota."""

import pytest

from kvorum.base.runtime import cpus
from kvorum.node.front.auth.passwords import PasswordThreads

V1 = "3:memory:/a\n2:cpu,cpuacct:/a\n0::/"


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, 64),
        ("0::/a/b", {"a/b/cpu.max": "150000 100000"}, 2),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000", "a/cpu.max": "1000 100000"}, 1),
        ("0::/path/on/the/host", {"cpu.max": "300000 100000"}, 3),
        ("0::/", {"cpu.max": "90000000 100000"}, 64),
        ("0::/", {"cpu.max": "1 0"}, 64),
        (V1, {"cpu,cpuacct/a/cpu.cfs_quota_us": "200000", "cpu,cpuacct/a/cpu.cfs_period_us": "50000"}, 4),
        (V1, {"cpu/cpu.cfs_quota_us": "200000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        (V1, {"cpu/a/cpu.cfs_quota_us": "-1", "cpu/a/cpu.cfs_period_us": "100000"}, 64),
        ("", {}, 64),
    ],
)
def test_usable_cpus_is_the_lowest_cgroup_quota_rounded_up(host, membership, files, expected):
    host(membership, files)
    assert cpus.usable_cpus() == expected


def test_password_hashing_concurrency_follows_the_cgroup_cpu_quota(host):
    host("0::/", {"cpu.max": "200000 100000"})
    assert PasswordThreads(4, None).slots == 4
