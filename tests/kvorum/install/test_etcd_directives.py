"""The directives that the member's unit gets from etcd's."""

import pytest

from kvorum.install.etcd_directives import carry_over
from kvorum.install.interfaces import EtcdUnit
from kvorum.install.units import Unit
from tests.kvorum.install.machine import TEMPLATES

MEMBER_UNIT = Unit(TEMPLATES["kvorum.service"], {})
ORDER = "Before=etcd@main.service"


def carried(*texts, dropped=(), member=MEMBER_UNIT, **unit):
    result = carry_over("etcd@main.service", EtcdUnit(texts, **unit), member, dropped)
    return result, [line for line in result.drop_in.splitlines()[1:] if line not in ("[Unit]", "[Service]", ORDER)]


@pytest.mark.parametrize(
    ("section", "lines"),
    [
        ("Service", "IPAddressDeny=any IPAddressAllow=10.0.0.0/24 IPAddressAllow=localhost"),
        ("Service", "Nice=-10 IOSchedulingClass=best-effort IOSchedulingPriority=0 OOMScoreAdjust=-999"),
        ("Service", "CPUAffinity=1 CPUQuota=50% IOWeight=500 MemoryMax=4G MemorySwapMax=0 LimitCORE=0"),
        ("Service", "LimitNOFILE=1048576 TasksMax=infinity"),
        ("Unit", "After=vpn.service Requires=vpn.service BindsTo=ssd.mount RequiresMountsFor=/ssd"),
        ("Unit", "ConditionPathIsMountPoint=/ssd OnFailure=page@%n.service"),
    ],
)
def test_directive_is_carried_over(section, lines):
    result, kept = carried("\n".join([f"[{section}]", *lines.split()]))
    assert (kept, result.obstacles) == (lines.split(), [])
    assert f"[{section}]\n{kept[0]}" in result.drop_in


def test_drop_ins_resets_comments_and_instances_mean_the_same_as_for_etcd():
    unit = "[Service]\nIPAddressAllow=any\nExecStop=/bin/x\n#Nice=1\n[Unit]\nAfter=a@%i.service \\\n; no\n b.service"
    result, kept = carried(unit, "[Service]\n IPAddressAllow =\nIPAddressAllow=localhost\nExecStop=\n[Install]\nAlso=x")
    assert kept[0].split() == ["After=a@main.service", "b.service"]
    assert (kept[1:], result.obstacles) == (["IPAddressAllow=any", "IPAddressAllow=", "IPAddressAllow=localhost"], [])


@pytest.mark.parametrize(
    "line",
    [
        "User=etcd",
        "Type=notify",
        "RestartSec=10s",
        "LimitNOFILE=40000",
        "ProtectSystem=full",
        "CapabilityBoundingSet=CAP_NET_RAW",
        "ReadWritePaths=/var/lib/etcd",
        "PrivateNetwork=no",
        "EnvironmentFile=/etc/etcd.env",
        "PermissionsStartOnly=true",
    ],
)
def test_directive_that_the_members_unit_replaces_is_left_out(line):
    result, kept = carried(f"[Service]\n{line}")
    assert (kept, result.obstacles, result.notes) == ([], [], [])


@pytest.mark.parametrize(
    "line",
    [
        "ExecStartPre=/bin/unlock",
        "ExecStopPost=/bin/x",
        "SystemCallFilter=@basic-io",
        "NetworkNamespacePath=/run/netns/a",
        "SocketBindDeny=any",
        "AppArmorProfile=etcd",
        "TasksMax=20",
        "LimitAS=1G",
        "OfALaterSystemd=yes",
    ],
)
def test_other_directive_is_an_obstacle_until_it_is_dropped_or_set_for_the_member(line):
    text = f"[Service]\n{line}"
    key = line.partition("=")[0]
    (obstacle,) = carried(text)[0].obstacles
    assert f"--drop-directives={key}" in obstacle
    result, kept = carried(text, dropped=[key])
    assert (kept, result.obstacles) == ([], []) and f"{key}= of etcd@main.service is left out" in result.notes[0]
    assert not carried(text, member=MEMBER_UNIT._replace(drop_ins={"own.conf": text}))[0].obstacles


def test_wrappers_priority_counts_unless_the_unit_has_the_directive():
    _, kept = carried("[Service]\nNice=5", observed={"Nice": "5", "IOSchedulingClass": "realtime"})
    assert kept == ["Nice=5", "IOSchedulingClass=realtime"]


def test_units_that_start_after_etcd_start_after_the_member():
    _, kept = carried(later_units=["kube-apiserver.service", "kvorum.service"])
    assert kept == [f"{ORDER} kube-apiserver.service"]
