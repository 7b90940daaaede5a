"""The dry run's checks of a real etcd. tests/systemd covers its unit and mTLS."""

import os
import subprocess
import time
import urllib.request
from collections import defaultdict
from contextlib import ExitStack
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.embed.ports import Port
from kvorum.install import etcd_data, etcd_survey, etcd_unit, member_file
from kvorum.install.interfaces import EtcdOptions
from loadtest.harness.launcher import etcd_tool
from ops.certificates import CertificateSpec, Validity, ensure_certificates
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_etcd_cluster
from tests.waiting import DEADLINE_S, wait_for


def put_in_unit(monkeypatch, server):
    monkeypatch.setattr(etcd_unit, "unit_pids", lambda _unit: [os.getpid(), server.pid])
    monkeypatch.setattr(etcd_unit, "unit_properties", lambda _unit, _names: defaultdict(str))


def test_other_process_is_not_taken_for_etcd():
    assert etcd_unit.read_process(os.getpid()) is None


@pytest.mark.live
@pytest.mark.full
def test_v2_keys_are_an_obstacle(monkeypatch, tmp_path):
    with start_etcd({"enable-v2": "true", "wal-dir": str(tmp_path / "wal")}) as server:
        put_in_unit(monkeypatch, server)
        given = {"data-dir": str(tmp_path / "kvorum")}
        etcd, obstacles, *_ = etcd_survey.survey(EtcdOptions(), given, {})
        assert (obstacles, etcd.data_dir, etcd.wal_dir) == ([], str(server.data_dir), str(tmp_path / "wal"))
        assert etcd.member_ids == [etcd.member_id]
        assert member_file.parse(member_file.edit(b"", etcd.settings)).config.join

        request = urllib.request.Request(f"http://{server.address}/v2/keys/k", b"value=v", method="PUT")
        urllib.request.urlopen(request, timeout=DEADLINE_S).close()
        (v2,) = etcd_survey.survey(EtcdOptions(), given, {}).obstacles
        assert "has v2 keys" in v2
        assert not etcd_survey.survey(EtcdOptions(leaves_v2_behind=True), given, {}).obstacles


@pytest.mark.live
@pytest.mark.full
def test_operator_without_the_root_role_is_an_obstacle(monkeypatch, tmp_path):
    with start_etcd() as server:
        put_in_unit(monkeypatch, server)
        for line in ("user add root:secret", "user add app:pw", "auth enable"):
            assert ctl(server, line).status == 0
        for user, is_obstacle in (("", True), ("app:pw", True), ("root:wrong", True), ("root:secret", False)):
            monkeypatch.setenv("ETCDCTL_USER", user)
            obstacles = etcd_survey.survey(EtcdOptions(), {"data-dir": str(tmp_path)}, {}).obstacles
            assert ["root role" in obstacle for obstacle in obstacles] == [True] * is_obstacle, obstacles


@pytest.mark.live
@pytest.mark.full
def test_v2_api_stays_off_if_etcd_ignores_its_variable(monkeypatch, tmp_path):
    with start_etcd({"enable-v2": "true"}) as server:
        put_in_unit(monkeypatch, server)
        given = {"data-dir": str(tmp_path)}
        assert etcd_survey.survey(EtcdOptions(), given, {}).etcd.settings["enable-v2"] == "true"
        get = etcd_survey._get

        def get_from_newer_etcd(url, context, path):
            return (None, b'{"etcdserver": "3.6.0"}') if path == "/version" else get(url, context, path)

        monkeypatch.setattr(etcd_survey, "_get", get_from_newer_etcd)
        assert "enable-v2" not in etcd_survey.survey(EtcdOptions(), given, {}).etcd.settings


@pytest.mark.live
@pytest.mark.full
def test_last_etcd_needs_no_quorum_for_a_login(monkeypatch, tmp_path):
    with start_etcd_cluster(2) as cluster:
        last, other = cluster.members
        for line in ("user add root:secret", "auth enable"):
            assert ctl(last, line).status == 0
        other.kill()
        put_in_unit(monkeypatch, last)
        monkeypatch.setattr(etcd_survey, "_handshake_error", lambda _url, _context: "")  # A member has its port.
        monkeypatch.setenv("ETCDCTL_USER", "root:secret")
        assert not etcd_survey.survey(EtcdOptions(), {"data-dir": str(tmp_path)}, {}).obstacles


@pytest.mark.live
@pytest.mark.full
def test_etcd_is_killed_only_if_its_log_can_be_replayed(monkeypatch):
    with start_etcd() as server:
        put_in_unit(monkeypatch, server)
        etcd = etcd_survey.survey(EtcdOptions(), {}, {}).etcd
        assert len(etcd.version) == 3
        late = etcd._replace(version=(3, 5, 21))
        wait_for(lambda: etcd_data.survives_kill(late))
        assert not etcd_data.survives_kill(etcd._replace(version=(3, 5, 1)))
        for line in ("user add root:secret", "auth enable"):
            assert ctl(server, line).status == 0
        wait_for(lambda: etcd_data.survives_kill(late) == (etcd.version >= (3, 6)))


@pytest.mark.live
@pytest.mark.full
def test_program_shows_the_keys_of_its_release():
    with start_etcd() as server, etcd_survey._program_of(server.pid) as program:
        assert program.has_key("quota-backend-bytes") and program.has_flag("client-cert-allowed-hostname")
        assert not program.has_key("client-cert-allowed-hostname") and not program.has_flag("enable-console")


@pytest.mark.parametrize(
    ("exits_after_s", "may_kill", "is_killed"), [(1, True, False), (30, True, True), (30, False, False)]
)
def test_etcd_is_killed_after_its_grace_period(monkeypatch, exits_after_s, may_kill, is_killed):
    commands = []
    sleeps = []

    def properties(_unit, _names=""):
        state = "inactive" if sum(sleeps) >= exits_after_s else "deactivating"
        return {"DropInPaths": "/fence", "ActiveState": state}

    monkeypatch.setattr(etcd_unit, "unit_properties", properties)
    monkeypatch.setattr(etcd_unit, "run", lambda *command: commands.append(command[1]))
    monkeypatch.setattr(etcd_unit, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    etcd_unit.stop("etcd.service", "/fence", may_kill=may_kill)
    assert ("kill" in commands, commands[-1]) == (is_killed, "stop")


@pytest.mark.live
@pytest.mark.full
def test_etcd_with_one_ca_is_offered_a_peer_secret_and_passes_with_one(monkeypatch, tmp_path):
    ensure_certificates(tmp_path, [CertificateSpec("m", ("127.0.0.1",))], Validity(datetime.now(UTC), 60, 1))
    client = {"cert": str(tmp_path / "m.pem"), "key": str(tmp_path / "m.key")}
    files = {"cert-file": client["cert"], "key-file": client["key"], "trusted-ca-file": str(tmp_path / "ca.pem")}
    secret = tmp_path / "peers.pem"
    flags = files | {f"peer-{name}": path for name, path in files.items()}
    with Port() as client_port, Port() as peer_port, ExitStack() as stack:
        clients, peers = (f"https://127.0.0.1:{port.number}" for port in (client_port, peer_port))
        flags |= {"listen-client-urls": clients, "advertise-client-urls": clients, "data-dir": str(tmp_path / "etcd")}
        flags |= {
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": f"default={peers}",
        }
        log = tmp_path / "etcd.log"
        command = [etcd_tool("etcd"), *(f"--{name}={value}" for name, value in flags.items())]
        server = stack.enter_context(subprocess.Popen(command, stderr=stack.enter_context(log.open("w"))))
        stack.callback(server.kill)
        wait_for(lambda: "serving client traffic securely" in log.read_text())
        put_in_unit(monkeypatch, server)
        found = etcd_survey.survey(EtcdOptions(), {}, client)
        assert not found.obstacles and any("--peer-secret" in warning for warning in found.warnings)
        (obstacle,) = etcd_survey.survey(EtcdOptions(), {"peer-secret": str(secret)}, client).obstacles
        assert "cannot use the peer secret" in obstacle
        secret.write_text(ClusterSecret.create(time.time()).encode())
        found = etcd_survey.survey(EtcdOptions(), {"peer-secret": str(secret)}, client)
        assert not found.obstacles and not any("--peer-secret" in warning for warning in found.warnings)
