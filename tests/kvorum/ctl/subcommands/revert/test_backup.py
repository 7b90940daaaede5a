"""`revert --from`: which keys of a backup it takes, and which backups it rejects."""

import json
import os
import shutil
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.subcommands.revert.backup import _check_origin
from kvorum.ctl.subcommands.revert.plan import contradicts
from kvorum.pb.backup_pb2 import Timeline
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.tools.backup.reader import Backup
from loadtest.harness.launcher import Kind
from tests.clients.etcdctl import RunningCommand
from tests.keyspaces import create_keyspace, wait_for_catalogs
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.ctl.side_by_side import KVORUMCTL
from tests.kvorum.ctl.subcommands.revert.backups import has_revision, wait_for_backup
from tests.servers import start, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

KEYS = {b"team/a": b"1", b"team/\xff": b"2", b"z": b"3"}


def contents(db):
    return {item.key: item.value for item in db.scan(prefix="")}


@contextmanager
def backed_up(kind, directory):
    """A server whose keys were backed up, deleted and compacted. kvorum also has the keyspace alpha."""
    url = directory / "backup"
    key_file = directory / "key"
    key_file.write_text(os.urandom(32).hex())
    key_flag = f"--encryption-key-file={key_file}"
    with start(kind) as server, server.client(timeout=DEADLINE_S) as db:
        if kind is Kind.KVORUM:
            create_keyspace(server, "alpha")
            with server.client(keyspace="alpha", timeout=DEADLINE_S) as alpha:
                for value in "abc":
                    alpha.put("tenant", value)
        for key, value in KEYS.items():
            revision = db.put(key, value).revision
        with RunningCommand(server, "backup", "follow", f"--to={url}", key_flag, program=KVORUMCTL):
            for name in ("-", "alpha") if kind is Kind.KVORUM else ("-",):
                wait_for_backup(url, name, has_revision(revision), key_flag)
        db.compact(db.delete(prefix="").revision)
        command = f"revert '' --prefix --to-revision={revision} --yes --from={url} {key_flag}"
        yield SimpleNamespace(server=server, db=db, url=url, command=command)


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with backed_up(Kind.KVORUM, tmp_path_factory.mktemp("revert")) as site:
        yield site


@pytest.fixture
def site(shared_site):
    shared_site.db.delete(prefix="")
    return shared_site


@pytest.mark.smoke
def test_compacted_keys_are_reverted_from_the_backup(site):
    assert ctl(site.server, site.command.replace("'' --prefix", "team/a")).out.endswith("Reverted 1 key.\n")
    site.db.put("new", "1")
    result = ctl(site.server, site.command)
    assert "The backup of the default keyspace: revision 4, committed before" in result.out
    assert contents(site.db) == KEYS


def test_revert_prints_the_warnings_of_its_backup(site, monkeypatch):
    monkeypatch.setattr(Backup, "warnings", lambda _backup, _at_ms: ["the backup is incomplete"])
    assert "Warning: the backup is incomplete" in ctl(site.server, site.command).errors


def test_hint_for_a_rerun_repeats_the_time_that_selected_the_revision(site):
    key_flag = site.command.split()[-1]
    (keyspace,) = json.loads(ctl(site.server, f"backup list -w json --keyspace=- --from={site.url} {key_flag}").out)[
        "keyspaces"
    ]
    flag = f"--to-time={keyspace['periods'][-1]['last_time']}"

    def write_and_confirm():
        site.db.put("z", "newer")
        return "yes\n"

    result = ctl(site.server, site.command.replace("--to-revision=4 --yes", flag), write_and_confirm)
    assert result.status == 1 and f"again with {flag} retries" in result.errors, result


@pytest.mark.slow
def test_each_tenant_of_a_proxy_gets_only_its_own_keys(site, tmp_path):
    (tmp_path / "tenants").write_text(
        "tenants: [{name: a, keyspace: alpha, authorities: [127.0.0.1]}, {name: t, namespace: team/, default: true}]"
    )
    with (
        start_proxy([site.server.address], {"namespaces-file": str(tmp_path / "tenants")}) as proxy,
        site.server.client(keyspace="alpha", timeout=DEADLINE_S) as alpha,
    ):
        wait_for_catalogs(proxy, 1)
        for server, flags in ((proxy, ""), (site.server, "--keyspace=alpha")):
            alpha.delete(prefix="")
            assert "not that of --from-keyspace" in ctl(server, f"{site.command} {flags} --from-keyspace=-").errors
            assert ctl(server, f"{site.command} {flags}").status == 0
            assert (contents(alpha), contents(site.db)) == ({b"tenant": b"c"}, {})
        prefix_tenant = SimpleNamespace(address=proxy.address.replace("127.0.0.1", "localhost"))
        assert ctl(prefix_tenant, site.command).out.startswith('create "a": "1"\ncreate "\\xff": "2"\nThe backup')
    assert list(contents(site.db)) == [b"team/a", b"team/\xff"]


@pytest.mark.slow
def test_wrong_key_damaged_object_or_missing_moment_changes_nothing(site, tmp_path):
    (tmp_path / "key").write_text("0" * 64)
    damaged = shutil.copytree(site.url, tmp_path / "damaged")
    for path in damaged.glob("bases/*/[0-9]*"):
        path.chmod(0o600)
        path.write_bytes(path.read_bytes()[:-1])
    revision = site.db.put("bystander", "1").revision
    for command, error in (
        (f"{site.command} --encryption-key-file={tmp_path}/key", "key"),
        (f"{site.command} --from={damaged}", "is damaged"),
        (f"{site.command} --from={tmp_path}/nothing", "nothing"),
        (f"{site.command} --to-revision=3", "outside the backup"),
        (site.command.replace("--to-revision=4", "--to-time=24h"), "outside the backup"),
    ):
        result = ctl(site.server, command)
        assert result[:2] == (1, "") and error in result.errors, result
    assert site.db.range(prefix="").revision == revision


@pytest.mark.full
def test_etcd_is_reverted_from_its_own_backup_only(site, tmp_path):
    with backed_up(Kind.ETCD, tmp_path) as etcd:
        assert "the backup is of another cluster" in ctl(etcd.server, site.command).errors
        assert contents(etcd.db) == {}
        assert ctl(etcd.server, etcd.command).status == 0
        assert contents(etcd.db) == KEYS
        etcd.db.delete(prefix="")
        with start_proxy([etcd.server.address]) as proxy:
            assert "cannot report the caller's keyspace" in ctl(proxy, etcd.command).errors
            assert ctl(proxy, f"{etcd.command} --from-keyspace=-").status == 0
        assert contents(etcd.db) == KEYS


@pytest.mark.full
def test_new_cluster_with_the_same_id_is_recognized_by_its_history(tmp_path):
    with backed_up(Kind.KVORUM, tmp_path) as site:
        site.server.stop()
        site.server.wipe()
        site.server.start()
        assert "has not reached revision 4" in ctl(site.server, site.command).errors
        with site.server.client(timeout=DEADLINE_S) as db:
            for key in "abcd":
                db.put(key, "other")
            assert '"a" has another history' in ctl(site.server, site.command).errors
            assert len(contents(db)) == 4


def test_origin_must_match_in_cluster_and_lineage():
    before_gap = Timeline(lineage=1, cluster_ids=[10])
    moved = Timeline(lineage=1, cluster_ids=[10, 11])
    recreated = Timeline(lineage=2, cluster_ids=[12])
    timelines = [before_gap, moved, recreated]
    _check_origin(before_gap, timelines, 1, 11)
    with pytest.raises(CommandFailed, match="another cluster"):
        _check_origin(before_gap, timelines, 1, 12)
    with pytest.raises(CommandFailed, match="another keyspace"):
        _check_origin(before_gap, timelines, 2, 10)


@pytest.mark.parametrize(
    ("created", "modified", "value", "expected"),
    [
        (2, 3, b"v", False),
        (2, 9, b"w", False),
        (6, 6, b"w", False),
        (2, 3, b"w", True),
        (2, 4, b"v", True),
        (3, 9, b"v", True),
    ],
)
def test_current_key_contradicts_a_past_that_it_cannot_follow(created, modified, value, expected):
    old = KeyValue(create_revision=2, mod_revision=3, value=b"v")
    assert contradicts(old, KeyValue(create_revision=created, mod_revision=modified, value=value), 5) == expected
