"""A rotation of the cluster secret: its checks, its stage in the status, and the clients that it leaves behind."""

import contextlib
import json
import shutil
import socket
import ssl
import time
from pathlib import Path
from urllib.request import urlopen

import pytest
from cryptography import x509

from kvorum.base.net import cluster_secret
from kvorum.base.net.certificates import hosts_of, marks_of
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.tools.scrape import http_context
from tests.identities.site import HOST, Site, http_call, watching
from tests.kvorum.tools.backup.live import following, wait_for_revision
from tests.status import is_well
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

DAY_S = 86400


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        site.start_cluster()
        site.add_agents()
        for line in ("user add admin:secret", "user grant-role admin root", "user add viewer:secret"):
            site.ctl(line)
        yield site


def console(site, user="admin"):
    address, tls = site.members[0].address, site.tls("root")
    login = http_call(address, tls, "/console/api/v3/auth/authenticate", {"name": user, "password": "secret"})[1]
    page = http_call(address, tls, "/console/api/cluster", None, {"Authorization": json.loads(login)["token"]})[1]
    return json.loads(page)["summary"]


def texts(summary, kind):
    return "\n".join(one["text"] for one in summary["problems"] + summary["notices"] if one["kind"] == kind)


def start_proxy(site):
    proxy = site.start_proxy()
    wait_for(lambda: [one["health"] for one in site.json("cluster status")["proxies"]] == ["healthy"])
    return proxy


def rotate(site, options=""):
    return site.run(f"secret rotate {options} {site.secret_file}")


def update_members(site):
    """As `kvorum install member --cluster-secret` does."""
    site.write_member_files()
    site.issue("root")


def renew(site, directory, options=""):
    return site.run(f"secret renew {options} {site.secret_file} {site.directory / directory}")


def load(tls):
    return x509.load_pem_x509_certificate(Path(tls.certificate).read_bytes())


@pytest.mark.rotating
def test_rotation_waits_for_members_proxies_and_clients_and_names_them(site):
    proxy = start_proxy(site)
    site.ctl("keyspace create shop --auto-compaction-retention=1h")
    agent, tenant = site.issue("agent-1", out="issued/a"), site.issue("shop-app", "--tenant=shop", out="issued/b")
    with contextlib.ExitStack() as old_connections:
        old_connections.enter_context(watching(site.members[0], agent, b"/config/"))
        old_connections.enter_context(watching(proxy, tenant, b"/config/"))
        for stage in (1, 2):
            wait_for(lambda: rotate(site).status == 0)
            unchanged = site.secret_file.read_text()
            assert "the member " in (result := rotate(site)).errors and result.status == 1
            update_members(site)
            errors = rotate(site).errors
            assert "the member " not in errors and "the proxy proxy0 at" in errors
            status = site.json("cluster status")
            assert status["healthy"] and status["rotation_stage"] == stage
            assert "has not reached the proxy proxy0" in texts(status, "rotation")
            assert renew(site, "proxy0").status == renew(site, "issued").status == 0
        wait_for(lambda: "the proxy proxy0 at" not in rotate(site).errors)
        errors = rotate(site).errors
        assert "agent-1 at" in errors and "shop-app at" in errors and "root at" not in errors
        assert "Rotation of the secret: stage 2 of 3" in site.ctl("cluster status")
        wait_for(lambda: "2 clients are connected with a certificate of the old CA" in texts(console(site), "rotation"))
        assert site.secret_file.read_text() == unchanged
    with watching(site.members[0], agent, b"/config/"), watching(proxy, tenant, b"/config/"):
        wait_for(lambda: not site.json("client list --old-ca")["clients"])
        _, output, errors = rotate(site)
        assert "Stage 3 of 3" in output and "offline clients" in errors and "standby" in errors
        update_members(site)
        assert site.json("cluster status")["rotation_stage"] == 3
        renew(site, "proxy0")
        wait_for(lambda: is_well(site.json("cluster status")))  # The proxy has kept its first connection.


@pytest.mark.rotating
def test_proxy_and_clients_left_behind_by_a_forced_rotation_are_problems(site):
    proxy, agent = start_proxy(site), site.issue("agent-1")
    with watching(site.members[0], agent, b"/config/"), watching(proxy, agent, b"/config/"):
        for _ in range(3):
            assert rotate(site, "--force").status == 0
        site.write_member_files()
        site.issue("root")
        clients = "connected with a certificate from a CA that is no longer trusted, and cannot connect again"
        wait_for(lambda: texts(console(site), "untrusted_proxy"))
        for summary in site.json("cluster status"), console(site):
            assert not summary["healthy"]
            assert "the proxy proxy0 at" in texts(summary, "untrusted_proxy")
            assert f"1 client is {clients}: agent-1 at" in texts(summary, "untrusted_client")
        redacted = site.json("--user=viewer:secret cluster status")
        assert texts(redacted, "untrusted_client") == f"1 client is {clients}" and texts(redacted, "untrusted_proxy")
        assert "proxy0" not in str(redacted)
        with urlopen(f"https://{site.members[0].address}/metrics", context=http_context(site.tls("root"))) as page:
            assert b"kvorum_client_untrusted_connections 1" in page.read()

        assert "--dropped-ca" in renew(site, "proxy0").errors
        assert renew(site, "proxy0", "--dropped-ca").status == 0
        wait_for(lambda: f"2 clients are {clients}" in texts(site.json("cluster status"), "untrusted_client"))
        assert not texts(site.json("cluster status"), "untrusted_proxy")
        assert [one["user"] for one in site.json("client list --old-ca")["clients"]] == ["agent-1"] * 2
    wait_for(lambda: is_well(json.loads(site.run("cluster status -w json").out)))


def test_rotation_rejects_an_outdated_copy_another_secret_and_an_unreachable_cluster(site):
    outdated, other = site.directory / "outdated.pem", site.directory / "other.pem"
    shutil.copy(site.secret_file, outdated)
    other.write_text(ClusterSecret.create(time.time()).encode())
    rotate(site)
    update_members(site)
    assert "has a later stage" in site.run(f"secret rotate {outdated}").errors
    assert "has no CA in common" in site.run(f"secret rotate {other}").errors
    site.members[0].stop()
    assert "cannot check the cluster" in (result := rotate(site)).errors and "--force" in result.errors
    assert site.secret.rotation_stage == 1
    assert rotate(site, "--force").status == 0 and site.secret.rotation_stage == 2


def test_first_expiry_counts_root_and_the_proxies_but_no_other_client(site):
    def days(summary):
        return round(summary["certificates_expire_in_s"] / DAY_S)

    with watching(site.members[0], site.issue("agent-1", "--validity=2d"), b"/config/"):
        site.issue("root", "--validity=50d")
        assert days(site.json("cluster status")) == 50
        wait_for(lambda: days(console(site)) == 50)
        site.issue("proxy0", f"--proxy --host {HOST} --validity=30d")
        start_proxy(site)
        assert days(site.json("cluster status")) == days(site.json("--user=viewer:secret cluster status")) == 30


def test_renewal_copies_each_identity_and_skips_revoked_certificates(site):
    for name in ("shop", "gone"):
        site.ctl(f"keyspace create {name}")
    kinds = {
        "agent-1": "--validity=30d",
        "browser": "--no-common-name",
        "plain": f"--host {HOST}",
        "edge": f"--proxy --host {HOST} --host proxy.example.com",
        "app": "--tenant=shop",
    }
    revoked = {"agent-2": "", "agent-3": "", "app-2": "--tenant=shop", "app-3": "--tenant=shop"}
    files = {name: site.issue(name, options, f"issued/{name}") for name, options in (kinds | revoked).items()}
    for line in (files["agent-2"].certificate, "--name=agent-3", files["app-2"].certificate):
        site.ctl(f"certificate revoke {line}")
    site.ctl("certificate revoke --keyspace=shop --name=app-3")
    before = {name: load(tls) for name, tls in files.items()}
    env = (site.directory / "issued/agent-1/env").read_text()

    status, output, _ = renew(site, "issued")
    assert (status, output.count("it is revoked")) == (0, 4) and "Renewed 5 of 9" in output
    assert all(load(files[name]) == before[name] for name in revoked)
    for name in kinds:
        old, new = before[name], load(files[name])
        identities = [
            (one.subject, one.issuer, hosts_of(one), marks_of(one), one.not_valid_after_utc - one.not_valid_before_utc)
            for one in (old, new)
        ]
        assert identities[0] == identities[1] and old.public_key() != new.public_key()
        assert Path(f"{files[name].certificate}.{old.serial_number:X}").exists()
    assert (site.directory / "issued/agent-1/env").read_text() == env
    site.ctl("put /agents/agent-1/k v", tls=files["agent-1"])


def test_renewal_follows_a_link_to_an_issued_directory_once(site):
    files = [site.issue("inside", out="issued/inside"), site.issue("outside", out="elsewhere")]
    for name, target in {"again": "inside", "linked": "../elsewhere", "loop": "."}.items():
        (site.directory / "issued" / name).symlink_to(target)
    before = list(map(load, files))
    status, output, _ = renew(site, "issued")
    assert status == 0 and "Renewed 2 of 2" in output
    assert all(load(tls) != old for tls, old in zip(files, before, strict=True))


def test_renewal_gives_no_key_for_a_certificate_that_was_copied_from_another_holder(site):
    own, other = site.issue("agent", out="issued/agent"), site.issue("admin", out="elsewhere")
    key = Path(own.key).read_bytes()
    Path(own.certificate).write_bytes(Path(other.certificate).read_bytes())
    status, _, errors = renew(site, "issued")
    assert status == 1 and "does not belong to it" in errors and Path(own.key).read_bytes() == key
    Path(own.key).unlink()
    assert renew(site, "issued").status == 0


def test_renewal_gives_no_access_that_a_certificate_has_lost_or_never_had(site):
    site.ctl("keyspace create gone")
    files = {name: site.issue(name, out=f"issued/{name}") for name in ("expired", "foreign", "valid")}
    files["tenant"] = site.issue("tenant", "--tenant=gone", "issued/tenant")
    site.ctl("keyspace delete gone --yes")
    for name, secret, age_s in ("expired", site.secret, 9 * DAY_S), ("foreign", ClusterSecret.create(time.time()), 0):
        pair = cluster_secret.issue(secret.client_cas, name, (), time.time() - age_s, 2 * DAY_S)
        Path(files[name].certificate).write_text(pair.certificate_pem)
        Path(files[name].key).write_text(pair.key_pem)

    status, output, errors = renew(site, "issued", "--dropped-ca")
    assert status == 1 and "Renewed 1 of 4" in output
    assert all(text in errors for text in ("add --expired", "not from this secret", 'its keyspace "gone"'))
    assert renew(site, "issued/expired", "--expired").status == 0
    assert load(files["expired"]).not_valid_after_utc.timestamp() > time.time() + DAY_S
    assert "holds no certificate" in renew(site, "east").errors


@pytest.mark.rotating
def test_backup_reports_its_expiry_and_reconnects_with_a_certificate_of_the_new_ca(site):
    site.ctl("user add backup --no-password")
    site.ctl("user grant-role backup root")
    tls = site.issue("backup", "--validity=20d")
    flags = f"--endpoints=https://{site.members[0].address} --cacert={tls.ca} --cert={tls.certificate} --key={tls.key}"
    with following(site.directory / "store", *flags.split(), "--instance=first") as backup:
        wait_for(lambda: round(site.json("cluster status")["certificates_expire_in_s"] / DAY_S) == 20)
        for _ in range(2):
            assert rotate(site).status == 0
            update_members(site)
            assert site.secret.rotation_stage == 1 or "backup at" in rotate(site).errors
            assert renew(site, "backup").status == 0
        wait_for(lambda: rotate(site).status == 0)
        wait_for_revision(site.directory / "store", site.json("put k v")["header"]["revision"])
        assert backup.poll() is None


def test_resumed_tls_session_is_also_reported_when_its_ca_is_dropped(site):
    context = http_context(site.issue("agent-1"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    address = HOST, int(site.members[0].address.rpartition(":")[2])
    with contextlib.ExitStack() as stack:
        session = None
        for _ in range(2):
            plain = socket.create_connection(address, DEADLINE_S)
            connection = stack.enter_context(context.wrap_socket(plain, server_hostname=HOST, session=session))
            connection.sendall(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert connection.recv(1024).startswith(b"HTTP/1.1 200")
            session = connection.session
        assert connection.session_reused
        site.secret_file.write_text(ClusterSecret.create(time.time()).encode())
        site.write_member_files()
        site.issue("root")
        assert texts(site.json("cluster status"), "untrusted_client").startswith("2 clients are connected")
