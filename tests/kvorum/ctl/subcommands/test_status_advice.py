"""Each test brings a real cluster into a state, and runs the commands that `cluster status` then advises."""

import json
import re
from contextlib import suppress
from pathlib import Path

import pytest

from kvorum import EtcdError
from kvorum.client import api
from kvorum.client.operator_api import CHANGE, CREATE, DESCRIBE, REPLICATE, REPORT_BACKUP
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import (
    Attempt,
    ChangeRequest,
    Changes,
    CreateRequest,
    DescribeRequest,
    ReplicateRequest,
    ReportBackupRequest,
)
from loadtest.harness.replicas import tool_path
from tests import commands
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup.live import running
from tests.node.join.machines import machines
from tests.ops.restoring import restored
from tests.servers import start_kvorum
from tests.status import findings, is_well
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


class Operator:
    def __init__(self, server, flags=()):
        self._server = server
        self._flags = flags

    def attempt(self, line):
        return ctl(self._server, " ".join([*self._flags, line]))

    def run(self, line, status=0):
        return commands.output(commands.kvorumctl_command(self._server, " ".join([*self._flags, line])), status)

    def in_background(self, line):
        return running(commands.kvorumctl_command(self._server, line))

    def summary(self):
        return json.loads(self.attempt("cluster status -w json").out)

    def findings(self):
        return {one["kind"]: one for one in findings(self.summary())}

    def advice(self, kind, **placeholders):
        """Waits for a problem or notice, and returns the commands of its next step."""
        found = {}
        wait_for(lambda: found.update(self.findings()) or kind in found)
        assert not is_well(self.summary())
        lines = re.findall("`kvorumctl (.*?)`", found[kind]["next_step"])
        return [re.sub("[A-Z]{3,}", lambda match: placeholders[match[0]], line) for line in lines]

    def wait_until_well(self):
        try:
            wait_for(lambda: is_well(self.summary()))
        except TimeoutError:
            raise AssertionError(self.findings()) from None

    def names(self, line):
        return [one["name"] for one in json.loads(self.run(f"{line} -w json"))["keyspaces"]]


@pytest.mark.rotating
def test_only_keyspaces_that_a_restore_has_retired_are_reported_and_promoted(tmp_path):
    with start_kvorum() as source:
        operator = Operator(source)
        for name in ("alpha", "beta", "moved-before", "moved-since"):
            operator.run(f"keyspace create {name}")
        operator.run("--keyspace=moved-before replica retire --yes")
        operator.wait_until_well()
        operator.run(f"snapshot save {tmp_path}/all.db")
    with restored(tmp_path / "all.db", tmp_path / "restored") as (server, _):
        operator = Operator(server)
        assert "alpha, beta, moved-since" in operator.attempt("cluster status").out
        show, exclude, promote = operator.advice("keyspaces_restored", NAME="moved-since")
        operator.run("keyspace update beta --quota=9MiB")
        assert operator.names(show) == ["alpha", "beta", "moved-since"]
        operator.run(exclude)
        for flags in ("--restored", "--force --dry-run", "--force --restored --keyspace=alpha"):
            operator.run(f"replica promote {flags} --yes", 128)
        assert [operator.names(f"{promote} --yes") for _ in range(2)] == [["alpha", "beta"], []]
        operator.run("--keyspace=alpha put k v")
        assert "Keyspaces: 2 active, 2 retired\n" in operator.run("cluster status") and is_well(operator.summary())

        flags = server.flags
        for extra in ({"force-new-cluster": "true"}, {}):
            server.stop()
            server.flags = {**flags, **extra}
            server.start()
            assert list(operator.findings()) == [*["force_new_cluster"] * len(extra), "keyspaces_restored"]
        assert operator.names(f"{promote} --yes --keep-leases") == ["alpha", "beta"]
        operator.wait_until_well()


def test_full_tenant_is_a_notice_and_alarms_and_a_retired_cluster_are_problems():
    with start_kvorum() as server, server.client() as db:
        operator = Operator(server)
        operator.run("keyspace create alpha --quota=1MiB")
        with server.client(keyspace="alpha") as tenant:
            with suppress(EtcdError):
                for _ in range(3):
                    tenant.put("k", "x" * 600_000)
            show, update = operator.advice("keyspaces_no_space", NAME="alpha", SIZE="9MiB")
            assert "(NOSPACE): alpha" in operator.run("cluster status") and "alpha" in operator.run(show)
            operator.run(update)
            tenant.put("k", "v")
        operator.wait_until_well()
        for alarm in (rpc.NOSPACE, rpc.CORRUPT):
            db.call(api.ALARM, rpc.AlarmRequest(action="ACTIVATE", memberID=db.members()[0].id, alarm=alarm))
            for line in operator.advice("alarm", SIZE="3GiB"):
                operator.run(line)
            operator.wait_until_well()
        operator.run("replica retire --yes")
        operator.run(f"{operator.advice('state')[0]} --yes")
        operator.wait_until_well()


@pytest.mark.full
def test_keyspace_without_a_proxy_is_a_notice_in_a_cluster_with_a_secret(tmp_path):
    with machines(tmp_path, 1) as cluster:
        cluster.create()
        operator = Operator(cluster.members[0], cluster.tls_flags)
        operator.run("keyspace create alpha")
        operator.advice("no_proxy")
        assert re.search(r"expires in 36[45] days.*no proxy reports", operator.run("cluster status"), re.DOTALL)


@pytest.mark.full
def test_invalid_secret_and_each_stage_of_a_replacement_are_problems(tmp_path):
    with machines(tmp_path) as cluster:
        cluster.create()
        first, _, third = cluster.members
        operator = Operator(first, cluster.tls_flags)
        secret = Path(cluster.secret)
        valid = secret.read_bytes()
        for damage in (lambda: secret.write_bytes(valid[:-100]), secret.unlink):
            damage()
            assert str(secret) in operator.findings()["secret"]["text"]
            secret.write_bytes(valid)
            operator.wait_until_well()

        third.kill()
        wait_for(lambda: operator.advice("unreachable"))
        (remove,) = operator.advice("unreachable")
        wait_for(lambda: operator.attempt(remove).status == 0)  # the others must have been connected for a while
        (add,) = operator.advice("two_voters", NAME=third.name, URL=f"https://{third.peer_address}")
        wait_for(lambda: operator.attempt(f"{add} --learner").status == 0)  # otherwise it would vote by itself
        third.wipe()
        third.launch()
        wait_for(lambda: operator.advice("two_voters"))  # there is no command until the learner has started
        (promote,) = operator.advice("two_voters")
        wait_for(lambda: operator.attempt(promote).status == 0)
        operator.wait_until_well()


@pytest.mark.full
def test_recovery_from_a_lost_quorum_is_a_problem_until_all_members_have_joined(tmp_path):
    with machines(tmp_path) as cluster:
        cluster.create()
        first, *others = cluster.members
        for member in others:
            member.kill()
        operator = Operator(first, cluster.tls_flags)
        flags = first.flags
        for extra in ({"force-new-cluster": "true"}, {}):
            first.stop()
            first.flags = {**flags, **extra}
            first.start()
            assert ("force_new_cluster" in operator.findings()) == bool(extra)
        for member in others:
            wait_for(lambda: list(operator.findings()) == ["missing_members"])
            assert member.peer_address in operator.findings()["missing_members"]["text"]
            member.wipe()
            member.launch()
            cluster.wait_until_voter(member)
        operator.wait_until_well()


@pytest.mark.full
def test_advice_for_a_standby_and_an_interrupted_cutover(tmp_path):
    with start_kvorum() as source, source.client() as source_db:
        at_source = Operator(source)
        at_source.run("keyspace create alpha")
        at_source.run(f"snapshot save {tmp_path}/all.db")
        with restored(tmp_path / "all.db", tmp_path / "standby", "--replica") as (standby, _), standby.client() as db:
            operator = Operator(standby)
            follow = f"{operator.advice('replica')[0]} --source={source.address}"
            with operator.in_background(f"{follow} --all-keyspaces"):
                wait_for(lambda: "1 replica" in operator.attempt("cluster status").out)
                operator.wait_until_well()

            origin, replica = (client.call(DESCRIBE, DescribeRequest()) for client in (source_db, db))
            attempt = Attempt(id=7, source_cluster_id=origin.header.cluster_id, target_id=replica.entry.id)
            attempt.source_id = origin.entry.id
            attempt.source_version = origin.entry.version
            for client, entry, action in ((db, replica.entry, "OPEN"), (source_db, origin.entry, "FREEZE")):
                client.call(CHANGE, ChangeRequest(action=action, id=entry.id, version=entry.version, attempt=attempt))
            (abort,) = at_source.advice("state", TARGET=standby.address, SOURCE=source.address)
            commands.run([tool_path("kvorumctl"), *abort.split()])
            at_source.wait_until_well()

            entry = db.call(DESCRIBE, DescribeRequest()).entry
            failure = Changes(progress={"reported_ms": 1, "error": "hashes differ"})
            db.call(REPLICATE, ReplicateRequest(id=entry.id, version=entry.version, data=failure.SerializeToString()))
            assert "hashes differ" in operator.run(*operator.advice("replica"))
            operator.run(f"snapshot save {tmp_path}/standby.db")

        with restored(tmp_path / "standby.db", tmp_path / "again") as (standby, _):
            operator = Operator(standby)
            assert operator.names("replica promote --restored --force --yes") == []
            assert "alpha" in operator.run(*operator.advice("keyspaces_replica_stopped"))
            with operator.in_background(f"{follow} --keyspace=alpha --source-keyspace=alpha --reseed"):
                wait_for(lambda: "1 replica" in operator.attempt("cluster status").out)
                wait_for(lambda: list(operator.findings()) == ["state"])


@pytest.mark.full
def test_advice_for_unfinished_copies_of_named_keyspaces_and_a_stale_backup(tmp_path):
    with start_kvorum() as server, server.client() as db:
        operator = Operator(server)

        def call(method, entry, **fields):
            addressed = api.Method(f"/ks/{entry.id:x}.0{method.path}", method.request, method.reply)
            return db.call(addressed, method.request(id=entry.id, version=entry.version, **fields)).entry

        db.call(REPORT_BACKUP, ReportBackupRequest(age_ms=600_000))
        with operator.in_background(f"{operator.advice('backup')[0]} --to={tmp_path}/backup"):
            operator.wait_until_well()
        active = db.call(CREATE, CreateRequest(name="alpha", nonce=1, lineage=1)).entry
        call(CHANGE, active, action="FREEZE", attempt={"id": 7})
        assert "frozen" in operator.run(*operator.advice("keyspaces_frozen"))
        importing = db.call(CREATE, CreateRequest(name="beta", nonce=2, lineage=2, importing=True)).entry
        assert "importing" in operator.run(*operator.advice("keyspaces_incomplete"))
        replica = call(CHANGE, importing, action="FINISH_SEED", revision=1, compact_revision=-1)
        call(REPLICATE, replica, data=Changes(progress={"caught_up_ms": 1000}).SerializeToString())
        assert "beta" in operator.run(*operator.advice("keyspaces_behind"))
