"""The translation of etcd's settings for `install member --from-etcd`."""

import pytest

from kvorum.install import member_file
from kvorum.install.etcd_settings import membership_obstacles, membership_settings, translate
from kvorum.node.remote.remote_cluster import RemoteMember

DEFAULTS = {"name": "default", "initial-advertise-peer-urls": "http://localhost:2380"}
FILE = b"""
name: a
data-dir: /var/lib/etcd
quota-backend-bytes: 8589934592
auto-compaction-retention: "1"
grpc-keepalive-interval: 60000000000
initial-cluster-state: new
log-outputs: [stderr]
cors:
client-transport-security: {trusted-ca-file: ca.pem, client-cert-auth: true, auto-tls: false}
"""
FROM_FILE = {
    "name": "a",
    "quota-backend-bytes": "8589934592",
    "auto-compaction-retention": "1",
    "grpc-keepalive-interval": "60000000000ns",
    "trusted-ca-file": "/work/ca.pem",
    "client-cert-auth": "true",
    "auto-tls": "false",
}


def translated(arguments, environ):
    return translate(arguments.split(), environ, "/work", {"/work/etcd.yaml": FILE}.__getitem__)


@pytest.mark.parametrize(
    ("arguments", "environ", "expected"),
    [
        ("", {"ETCD_NAME": "a", "ETCD_CORS": "", "ETCDCTL_KEY": "k", "ETCD_PROXY": "off"}, {"name": "a"}),
        ("--name a -max-txn-ops=9", {"ETCD_NAME": "b"}, {"name": "a", "max-txn-ops": "9"}),
        ("--quota-backend-bytes -1 --enable-v2", {}, {"quota-backend-bytes": "-1", "enable-v2": "true"}),
        ("", {"ETCD_PEER_CLIENT_CERT_AUTH": "True"}, {"peer-client-cert-auth": "true"}),
        ("--trusted-ca-file pki/ca.pem", {}, {"trusted-ca-file": "/work/pki/ca.pem"}),
        ("--data-dir=d --wal-dir w --initial-cluster=gone=http://x:1 --force-new-cluster", {}, {}),
        ("--log-outputs=/var/log/etcd.log --discovery-srv=x --backend-batch-limit=5 -v", {}, {}),
        ("--experimental-corrupt-check-time=5m", {}, {"corrupt-check-time": "5m"}),
        ("--experimental-initial-corrupt-check", {}, {"experimental-initial-corrupt-check": "true"}),
        ("--config-file etcd.yaml --max-txn-ops=9", {"ETCD_CORS": "*"}, FROM_FILE),
        ("", {"ETCD_CONFIG_FILE": "/work/etcd.yaml"}, FROM_FILE),
    ],
)
def test_settings_are_translated_and_fit_the_members_file(arguments, environ, expected):
    assert translated(arguments, environ) == (DEFAULTS | expected, [], [])
    assert member_file.read(member_file.edit(b"", expected)) == expected


def test_every_unknown_flag_is_an_obstacle_and_an_unknown_variable_a_warning():
    values, obstacles, warnings = translated("--one 1 --name a --two", {"ETCD_ADDRESS": "x", "ETCD_ENABLE_AUTH": "1"})
    assert values == DEFAULTS | {"name": "a"}
    assert ["-one" in obstacles[0], "-two" in obstacles[1], len(obstacles), len(warnings)] == [True, True, 2, 2]


def member(number, name, *, is_learner=False):
    return RemoteMember(number, name, (f"https://m{number}:2380",), (f"https://c{number}:2379",), is_learner)


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([member(1, "a"), member(2, "b")], []),
        ([member(2, "b")], ["no member named a"]),
        ([member(1, "a"), member(2, ""), member(3, "c", is_learner=True)], ["never started", "learner"]),
        ([member(1, "a"), member(2, "a")], ["several"]),
    ],
)
def test_membership_obstacles(members, expected):
    for obstacle, text in zip(membership_obstacles("a", members), expected, strict=True):
        assert text in obstacle


def test_urls_come_from_the_live_member_list():
    assert membership_settings(member(2, "b"), [member(2, "b"), member(1, "a")]) == {
        "join": "https://m1:2380,https://m2:2380",
        "initial-advertise-peer-urls": "https://m2:2380",
        "advertise-client-urls": "https://c2:2379",
    }
