"""The translation of etcd's settings for `install member --from-etcd`."""

import pytest

from kvorum.install import member_file
from kvorum.install.etcd_settings import Program, membership_obstacles, membership_settings, translate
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


def translated(arguments, environ, file=FILE, lacking=()):
    """`lacking` has the keys and flags that this release of etcd does not know."""
    program = Program(lambda text: text.removeprefix("json:").strip('",') not in lacking)
    return translate(arguments.split(), environ, "/work", {"/work/etcd.yaml": file}.__getitem__, program)


@pytest.mark.parametrize(
    ("arguments", "environ", "expected"),
    [
        ("", {"ETCD_NAME": "a", "ETCD_CORS": "", "ETCDCTL_KEY": "k", "ETCD_PROXY": "off"}, {"name": "a"}),
        ("--name a -max-txn-ops=9", {"ETCD_NAME": "b"}, {"name": "a", "max-txn-ops": "9"}),
        ("--quota-backend-bytes -1 --enable-v2", {}, {"quota-backend-bytes": "-1", "enable-v2": "true"}),
        ("", {"ETCD_PEER_CLIENT_CERT_AUTH": "True"}, {"peer-client-cert-auth": "true"}),
        ("--trusted-ca-file pki/ca.pem", {}, {"trusted-ca-file": "/work/pki/ca.pem"}),
        (
            "--auth-token jwt,pub-key=a.pem,priv-key=/b.pem,sign-method=RS256",
            {},
            {"auth-token": "jwt,pub-key=/work/a.pem,priv-key=/b.pem,sign-method=RS256"},
        ),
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


@pytest.mark.parametrize(
    ("text", "lacking"),
    [
        ("client-transport-security: {client-cert-allowed-hostname: app}", []),
        ("client-transport-security: {client-crl-file: crl.pem}", []),
        ("client-transport-security: {allowed-cn: [app]}", ["allowed-cn"]),
        ("client-transport-security: {cipher-suites: [x]}", []),
        ("peer-transport-security: {cert-allowed-cn: peer}", []),
        ("peer-transport-security: {crl-file: crl.pem}", []),
        ("client-cert-allowed-hostname: app", []),
        ("client-cert-auth: true", []),
        ("enable-auth: true", []),
        ("address: 10.0.0.1", []),
        ("tls-min-version: TLS1.3", ["tls-min-version"]),
        ("experimental-corrupt-check-time: 1", ["experimental-corrupt-check-time"]),
        ("cluster-token: x", ["cluster-token"]),
    ],
)
def test_key_that_etcd_ignores_is_dropped_with_a_warning(text, lacking):
    values, obstacles, (warning,) = translated("--config-file etcd.yaml", {}, text.encode(), lacking)
    assert (values, obstacles) == (DEFAULTS, []) and "etcd ignores it" in warning


@pytest.mark.parametrize("lacking", [[], ["data-dir", "allowed-cn"]], ids=["readable", "packed"])
def test_protection_that_etcd_may_enforce_is_kept(lacking):
    text = b"{client-transport-security: {allowed-hostname: [app]}, peer-transport-security: {allowed-cn: [peer]}}"
    expected = DEFAULTS | {"client-cert-allowed-hostname": "app", "peer-cert-allowed-cn": "peer"}
    assert translated("--config-file etcd.yaml", {}, text, lacking) == (expected, [], [])


def test_variable_that_this_release_of_etcd_lacks_is_dropped():
    values, _, (warning,) = translated("", {"ETCD_TLS_MIN_VERSION": "TLS1.3"}, lacking=["tls-min-version"])
    assert values == DEFAULTS and "etcd ignores it" in warning


@pytest.mark.parametrize("text", ["max-txn-ops: many", "[", "ClientTLSInfo: {CRLFile: x}", "tls-of-the-future: true"])
def test_rejected_file_is_one_obstacle(text):
    values, (obstacle,), _ = translated("--config-file etcd.yaml", {}, text.encode())
    assert not values and "does not accept /work/etcd.yaml" in obstacle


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
