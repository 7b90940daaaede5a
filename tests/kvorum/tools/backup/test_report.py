"""The backup's age, from `report_age` to the console's API."""

import asyncio
import json
import urllib.request

import pytest

from kvorum import Client
from kvorum.node.apply.reads.backup_age import BackupAge
from kvorum.pb.operator_pb2 import ReportBackupRequest
from kvorum.tools.backup.report import report_age
from kvorum.tools.source.interfaces import ReplicationError
from kvorum.tools.source.network import ClusterConnection
from loadtest.harness.launcher import wait_until
from tests.auth import enable_auth
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def report(address, age_ms, timeout=30.0, user=None, password=None):
    async def run():
        connection = ClusterConnection(
            "source", timeout, endpoints=[address], tls=None, user=user, password=password, limits=None
        )
        try:
            await report_age(connection, age_ms)
        finally:
            await connection.aclose()

    asyncio.run(run())


def console_backup(address):
    with urllib.request.urlopen(f"http://{address}/console/api/cluster", timeout=DEADLINE_S) as response:
        return next((member.get("backup") for member in json.load(response)["members"]), None)


def test_age_keeps_growing_after_the_last_report():
    clock = [100.0]
    age = BackupAge(lambda: clock[0])
    assert age.report() is None
    age.record(ReportBackupRequest().SerializeToString())
    clock[0] += 5
    assert age.report() == {"age_s": None, "reported_s_ago": 5}
    age.record(ReportBackupRequest(age_ms=0).SerializeToString())
    clock[0] += 600
    assert age.report() == {"age_s": 600, "reported_s_ago": 600}


def test_report_reaches_the_console_without_a_log_entry_and_requires_root():
    with start_kvorum({"bcrypt-cost": "4"}) as server, Client([server.address], timeout=DEADLINE_S) as client:

        def reports_without_an_entry():
            before = client.status().raft_index
            report(server.address, -5)
            report(server.address, 7_200_000)
            return client.status().raft_index == before

        wait_until(reports_without_an_entry, "the end of the entries that a new member logs")
        wait_until(lambda: console_backup(server.address) is not None, "the report")
        backup = console_backup(server.address)
        assert backup["age_s"] - backup["reported_s_ago"] == pytest.approx(7200)

        client.add_user("tenant", "secret")
        enable_auth(client, "secret")
        report(server.address, None, user="root", password="secret")
        assert "permission denied" in ctl(server, "--user=tenant:secret backup forget").errors
        assert ctl(server, "--user=root:secret backup forget").status == 0
        assert b"\nkvorum_backup_silence" not in urllib.request.urlopen(f"http://{server.address}/metrics").read()
        with pytest.raises(ReplicationError, match="permission denied"):
            report(server.address, 0, user="tenant", password="secret")


@pytest.mark.full
def test_source_without_the_call_is_no_error_unless_it_is_down():
    with start_etcd() as server:
        report(server.address, 0)
        server.kill()
        with pytest.raises(ReplicationError):
            report(server.address, 0, timeout=1.0)
