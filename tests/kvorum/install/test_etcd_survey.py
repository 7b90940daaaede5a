"""The dry run's checks of a real etcd. tests/systemd covers its unit and mTLS."""

import os
import urllib.request

import pytest

from kvorum.install import etcd_survey, etcd_unit, member_file
from kvorum.install.interfaces import EtcdOptions
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_etcd_cluster
from tests.waiting import DEADLINE_S


def put_in_unit(monkeypatch, server):
    monkeypatch.setattr(etcd_unit, "unit_pids", lambda _unit: [os.getpid(), server.pid])
    monkeypatch.setattr(etcd_unit, "unit_properties", lambda _unit, _names: {})


def test_other_process_is_not_taken_for_etcd():
    assert etcd_unit.read_process(os.getpid()) is None


@pytest.mark.live
@pytest.mark.full
def test_v2_keys_and_a_data_directory_inside_etcds_are_obstacles(monkeypatch, tmp_path):
    with start_etcd({"enable-v2": "true", "wal-dir": str(tmp_path / "wal")}) as server:
        put_in_unit(monkeypatch, server)
        given = {"data-dir": str(tmp_path / "kvorum")}
        etcd, obstacles, _ = etcd_survey.survey(EtcdOptions(), given, {})
        assert (obstacles, etcd.data_dir, etcd.wal_dir) == ([], str(server.data_dir), str(tmp_path / "wal"))
        assert etcd.member_ids == [etcd.member_id]
        assert member_file.parse(member_file.edit(b"", etcd.settings)).config.join

        request = urllib.request.Request(f"http://{server.address}/v2/keys/k", b"value=v", method="PUT")
        urllib.request.urlopen(request, timeout=DEADLINE_S).close()
        inside, v2 = etcd_survey.survey(EtcdOptions(), {"data-dir": f"{server.data_dir}/new"}, {}).obstacles
        assert "must be outside" in inside and "has v2 keys" in v2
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
