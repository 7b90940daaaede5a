"""The manual's recovery procedures, as an operator runs them against one real member and its backup."""

import json
import shutil
import time
import urllib.error
import urllib.request
from contextlib import ExitStack
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from kvorum.base.times import format_time, parse_time_ms
from kvorum.embed.ports import Port
from kvorum.embed.process_group import wait_until
from ops.certificates import CertificateSpec, Validity, ensure_certificates
from tests import commands
from tests.auth import enable_auth
from tests.kvorum.tools.backup.live import TIMEOUT_S, following, offline, timelines, wait_for_revision
from tests.kvorum.tools.backup.snapshots import opened
from tests.servers import start_kvorum
from tests.v2 import FLAGS, V2

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    backup = tmp_path_factory.mktemp("recovery") / "backup"
    with ExitStack() as stack:
        server, port = stack.enter_context(start_kvorum({**FLAGS, "bcrypt-cost": "4"})), stack.enter_context(Port())
        flags = f"--endpoints={server.address}", f"--listen-metrics=127.0.0.1:{port.number}", "--retention=7d"
        stack.enter_context(following(backup, *flags))
        wait_until(lambda: timelines(backup), "the first base", TIMEOUT_S)
        yield SimpleNamespace(server=server, backup=backup, metrics=f"http://127.0.0.1:{port.number}")


def run(source, line):
    return commands.run(commands.kvorumctl_command(source.server, line))


def backed_up_time(source, name, has_state=lambda: True):
    """A time at which the backup has all that the test has done so far."""
    wait_until(lambda: timelines(source.backup, name) and has_state(), "the state in the backup", TIMEOUT_S)
    now_ms = time.time_ns() // 10**6
    wait_until(lambda: timelines(source.backup, name)[-1].current_ms > now_ms + 1, "a later poll", TIMEOUT_S)
    return format_time(timelines(source.backup, name)[-1].current_ms)


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize(
    "command", ["backup export --from={backup}", pytest.param("snapshot save", marks=pytest.mark.full)]
)
def test_deleted_keyspace_returns_with_its_settings_except_identities_that_another_holds(source, tmp_path, command):
    name, validity = command.split()[0], Validity(datetime.now(UTC), 2, 1)
    ensure_certificates(tmp_path, [CertificateSpec(f"{name}-app", ("127.0.0.1",))], validity)
    flags = f"--quota=9MiB --weight=3 --watches=7 --common-name={name}-app --common-name={name}-taken"
    flags += f" --authority={name}.example --revoke-certificate={tmp_path}/{name}-app.pem"
    created = json.loads(run(source, f"keyspace create {name} {flags} -w json").stdout)
    run(source, f"--keyspace={name} put k v")
    backed_up_time(source, name)
    save = f"{command.format(backup=source.backup)} --keyspace={name} {tmp_path}/one.db"
    if name == "snapshot":
        run(source, save)
    run(source, f"keyspace delete {name} --yes")
    if name == "backup":
        wait_until(lambda: timelines(source.backup, name)[-1].is_removed, "the deletion in the backup", TIMEOUT_S)
        run(source, save)
    run(source, f"keyspace create {name}-rival --common-name={name}-taken --authority={name}.example:443")

    result = run(source, f"keyspace import {name} {tmp_path}/one.db --bump-revision=1000 --mark-compacted -w json")
    imported = json.loads(result.stdout)
    assert "--tenant certificates. They must be issued again" in result.stderr
    for field in ("quota_bytes", "weight", "watches", "revoked_certificates", "keys"):
        assert imported[field] == (created[field] or 1)
    assert (imported["common_names"], imported["authorities"]) == ([f"{name}-app"], [])
    for identity in (f'common name "{name}-taken"', f'authority "{name}.example"'):
        assert f'{identity} is not imported, since keyspace "{name}-rival" has it now' in result.stderr
    assert "remain VALID" in run(source, f"keyspace restore {name}-rival {tmp_path}/one.db --yes").stderr


@pytest.mark.full
def test_follow_exits_with_6_and_changes_nothing_after_its_member_is_wiped(tmp_path):
    backup = tmp_path / "backup"
    with start_kvorum() as server:
        with server.client() as db:
            revision = [db.put("k", str(number)).revision for number in range(60)][-1]
            db.compact(revision)
        with following(backup, f"--endpoints={server.address}") as follow:
            wait_for_revision(backup, revision)
            server.kill()
            shutil.rmtree(server.data_dir)
            server.start()
            assert follow.wait(TIMEOUT_S) == 6
        with server.client() as db:
            db.put("k", "new")
        before = sorted(backup.glob("*/**/*"))
        with following(backup, f"--endpoints={server.address}") as follow:
            assert follow.wait(TIMEOUT_S) == 6
    assert sorted(backup.glob("*/**/*")) == before
    assert "revision 61," in offline(f"export --from={backup} {tmp_path}/export.db")


@pytest.mark.full
def test_deleted_users_and_roles_are_read_from_an_imported_copy(source, tmp_path):
    login, export = "--keyspace-user=root:secret", f"backup export --from={source.backup} --keyspace=shop"
    run(source, "keyspace create shop")
    for line in ("role add reader", "role grant-permission reader read app/ --prefix", "user add app:old"):
        run(source, f"--keyspace=shop {line}")
    run(source, "--keyspace=shop user grant-role app reader")
    with source.server.client(keyspace="shop") as db:
        enable_auth(db, "secret")
    shown = [run(source, f"--keyspace=shop {login} {line}").stdout for line in ("user get app", "role get reader")]

    def has_users():
        run(source, f"{export} {tmp_path}/old.db")
        with opened(tmp_path / "old.db") as file:
            return file.users.enabled

    before = backed_up_time(source, "shop", has_users)
    for line in ("user delete app", "role delete reader"):
        run(source, f"--keyspace=shop {login} {line}")

    run(source, f"{export} --to-time={before} {tmp_path}/old.db")
    run(source, f"keyspace import rescue {tmp_path}/old.db")
    assert shown == [
        run(source, f"--keyspace=rescue {login} {line}").stdout for line in ("user get app", "role get reader")
    ]
    run(source, "keyspace delete rescue --yes")
    run(source, f"keyspace restore shop {tmp_path}/old.db --yes")
    run(source, "--keyspace=shop --keyspace-user=app:old get app/key")


@pytest.mark.smoke
def test_export_prints_the_age_of_its_v2_keys(source, tmp_path):
    written_ms = time.time_ns() // 10**6
    V2(source.server.address).call("PUT", "keys/late", form={"value": "v2"}, headers={"Connection": "close"})
    backed_up_time(source, "")
    line = f"export --from={source.backup} {tmp_path}/all.db"
    assert "v2 keys and v2 users" in offline(line)
    older = offline(f"{line} -w json")["older"][0]
    with opened(tmp_path / "all.db") as file:
        assert file.has_v2_tree or (parse_time_ms(older["as_of"], 0) <= written_ms and older["age_seconds"] > 0)


@pytest.mark.slow
def test_backup_is_ready_only_while_it_can_log_in(source):
    def get(path):
        try:
            with urllib.request.urlopen(source.metrics + path, timeout=TIMEOUT_S) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    wait_until(lambda: get("/readyz") == (200, "ok\n"), "readiness", TIMEOUT_S)
    with source.server.client() as db:
        enable_auth(db, "secret")
    # The closing of its watch is reported first.
    wait_until(lambda: "user name is empty" in get("/readyz")[1], "the rejected login", TIMEOUT_S)
    assert get("/readyz")[0] == 503
    assert "kvorum_backup_rejected_logins_total 0.0" not in get("/metrics")[1]
    run(source, "--user=root:secret auth disable")
    wait_until(lambda: get("/readyz")[0] == 200, "readiness", TIMEOUT_S)
