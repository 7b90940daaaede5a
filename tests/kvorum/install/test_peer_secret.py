"""The installer's part in giving the peers their own CA."""

import ssl
import time
from pathlib import Path

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net import cluster_secret
from kvorum.install import member_file, own_files, peer_secret
from kvorum.install.command import read_flags
from kvorum.install.interfaces import Peers
from kvorum.install.layout import MEMBER, PEER_SECRET
from kvorum.node import tls
from kvorum.node.join.waiting import CERTIFICATE_HINT
from tests.kvorum.install.machine import NOW_S, SECRET, FakeMachine, restarts

ADDRESSES = {"address": "10.0.0.10", "join": "10.0.0.10,10.0.0.11,10.0.0.12"}
FILES = {"cert-file": "/root/m.pem", "key-file": "/root/m.key", "trusted-ca-file": "/root/ca.pem"}
PEER_FILES = {f"peer-{name}": path for name, path in FILES.items()}
STEPS = [
    read_flags(MEMBER, line.split())
    for line in ("--peer-secret=/root/cluster.pem", "--peer-cert-file= --peer-key-file=", "--peer-trusted-ca-file=")
]
REJECTED = Peers(has_data=True, errors=[f"https://10.0.0.11:2380: unknown CA {CERTIFICATE_HINT}"])


@pytest.fixture
def machine():
    machine = FakeMachine()
    pair = cluster_secret.issue(SECRET.client_cas, "m", (), NOW_S, 60)
    for name, text in (("m.pem", pair.certificate_pem), ("m.key", pair.key_pem), ("ca.pem", "ca")):
        machine.put(f"/root/{name}", text, "root")
    machine.put(own_files.SOURCES, "{}")
    machine.install(MEMBER, ADDRESSES | FILES | PEER_FILES | {"client-cert-auth": "true"})
    machine.init_cluster()
    return machine


def test_each_step_restarts_the_member_under_the_lock_and_leaves_only_the_secret(machine):
    for step in STEPS:
        assert restarts(machine.install(MEMBER, step))
    settings = machine.settings(MEMBER)
    assert {name: value for name, value in settings.items() if name.startswith("peer-")} == {"peer-secret": PEER_SECRET}
    assert machine.text(PEER_SECRET) == SECRET.encode() and not machine.unlocked_stops
    assert "peer-" not in machine.text(own_files.SOURCES)


def test_steps_can_be_repeated_and_undone_in_reverse_order(machine):
    before = machine.settings(MEMBER)
    for step in STEPS:
        machine.install(MEMBER, step)
        assert not restarts(machine.install(MEMBER, step))
    for step in reversed(STEPS):
        words = [f"--{name}={PEER_FILES.get(name, '')}" for name in step]
        assert restarts(machine.install(MEMBER, read_flags(MEMBER, words)))
    assert machine.settings(MEMBER) == before


@pytest.mark.parametrize(
    ("steps_done", "words"),
    [
        *((0, f"--peer-{name}-file=") for name in ("cert", "key", "trusted-ca", "client-cert", "client-key")),
        (1, "--peer-secret= --peer-trusted-ca-file="),
        (2, "--peer-secret="),
        (3, "--peer-secret="),
    ],
)
def test_empty_value_cannot_remove_the_protection_of_the_peer_port(machine, steps_done, words):
    for step in STEPS[:steps_done]:
        machine.install(MEMBER, step)
    with pytest.raises(CommandFailed, match="is empty; to remove this setting"):
        machine.install(MEMBER, read_flags(MEMBER, words.split()))


def test_first_installation_rejects_an_empty_secret():
    with pytest.raises(CommandFailed, match="--peer-secret is empty"):
        FakeMachine().install(MEMBER, ADDRESSES | FILES | PEER_FILES | {"peer-secret": ""})


def test_skipped_step_names_the_missing_flag(machine):
    machine.install(MEMBER, STEPS[0])
    with pytest.raises(CommandFailed, match="--peer-cert-file requires --peer-trusted-ca-file; remove"):
        machine.install(MEMBER, STEPS[2])


def test_rotation_restarts_nothing(machine):
    machine.install(MEMBER, STEPS[0])
    machine.put("/root/cluster.pem", rotated := SECRET.rotated(NOW_S).encode())
    assert not restarts(machine.install(MEMBER, STEPS[0]))
    assert machine.text(PEER_SECRET) == rotated


def test_step_that_would_cut_the_member_off_is_rejected_unless_it_is_cut_off_already(machine):
    machine.install(MEMBER, STEPS[0])
    healthy = machine.cluster
    machine.peers = lambda config: REJECTED if config.join.peer_secret.supplies_certificate else healthy
    with pytest.raises(CommandFailed, match="would be cut off"):
        machine.install(MEMBER, STEPS[1])
    machine.peers = lambda _config: REJECTED
    assert restarts(machine.install(MEMBER, STEPS[1]))


def test_temporary_files_work_before_the_member_has_issued_any_and_are_deleted(tmp_path):
    (tmp_path / "peers.pem").write_text(cluster_secret.ClusterSecret.create(time.time()).encode())
    values = ADDRESSES | {"peer-secret": str(tmp_path / "peers.pem"), "data-dir": str(tmp_path / "data")}
    config = member_file.parse(member_file.edit(b"", values)).config
    with peer_secret.temporary_files(config) as with_files:
        assert tls.server_context(with_files.peer_tls).verify_mode is ssl.CERT_REQUIRED
    assert not Path(with_files.peer_tls.key_file).exists() and not (tmp_path / "data").exists()
    (tmp_path / "peers.pem").write_text("")
    with pytest.raises(CommandFailed, match="it is empty"), peer_secret.temporary_files(config):
        pass
