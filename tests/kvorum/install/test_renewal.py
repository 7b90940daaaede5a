"""The timer that renews root's and the backup's certificates, and the replacement of a proxy's credentials."""

import time

import pytest
from cryptography import x509

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.cluster_secret import ClusterSecret, ca_bundle
from kvorum.install import checks, layout, plan, renewal
from kvorum.install.interfaces import Handshakes
from kvorum.install.layout import BACKUP, GATEWAY, MEMBER, PROXY, RENEWAL
from tests.identities.site import HOST, Site
from tests.kvorum.install.machine import FLAGS, NEW, NOW_S, SECRET, installed, restarts, visible

DAY_S = 86400
DIRECTORIES = (layout.ROOT_CREDENTIALS, BACKUP.files_dir)


def expiries(machine):
    certificates = (x509.load_pem_x509_certificate(machine.read(f"{one}/root.pem")) for one in DIRECTORIES)
    return [one.not_valid_after_utc.timestamp() for one in certificates]


def test_monthly_runs_keep_both_certificates_valid_for_years_and_restart_nothing():
    machine, renewals = installed(MEMBER, BACKUP), 0
    running = dict(machine.running)
    for _ in range(36):
        machine.now_s += 30 * DAY_S
        renewals += bool(visible(machine.run(renewal.renew)))
        assert min(expiries(machine)) > machine.now_s + 180 * DAY_S
    assert renewals == 5 and machine.running == running
    assert [machine.files[f"{one}/root.key"].owner for one in DIRECTORIES] == ["root", "kvorum"]


def test_renewal_fails_without_a_member_or_its_secret():
    with pytest.raises(CommandFailed, match="no member with a cluster secret"):
        installed(GATEWAY).run(renewal.renew)
    machine = installed(MEMBER)
    del machine.files[layout.SECRET]
    with pytest.raises(CommandFailed, match="missing or empty"):
        machine.run(renewal.renew)


def test_timer_comes_with_a_member_follows_its_upgrade_and_goes_with_it():
    assert RENEWAL.timer not in installed(PROXY, GATEWAY).enabled
    machine = installed(MEMBER)
    assert RENEWAL.timer in machine.enabled and f"{RENEWAL.link}/bin/kvorum renew" in machine.text(RENEWAL.unit_file)
    assert restarts(machine.run(plan.upgrade, NEW)) == [MEMBER.unit] and machine.links[RENEWAL.link] == NEW.path
    notes = machine.run(plan.uninstall, MEMBER).notes
    assert not machine.enabled and not machine.files.keys() & set(RENEWAL.unit_files)
    assert any("delete kvorum itself" in note for note in notes)


def test_upgrade_adds_the_timer_to_an_earlier_installation_unless_it_is_masked():
    machine = installed(MEMBER)
    machine.run(renewal.remove_timer)
    masked = machine.copy()
    machine.run(plan.upgrade, NEW)
    assert RENEWAL.timer in machine.enabled
    masked.put(f"{layout.UNITS}/{RENEWAL.timer}", "")
    assert any("is masked" in note for note in masked.run(plan.upgrade, NEW).notes)
    assert RENEWAL.timer not in masked.enabled


def test_uninstalled_backup_names_the_command_that_forgets_it():
    assert any(
        "`kvorumctl backup forget`" in one for one in installed(MEMBER, BACKUP).run(plan.uninstall, BACKUP).notes
    )


@pytest.mark.parametrize(
    ("stages", "handshakes", "error"),
    [
        (3, Handshakes(is_accepted=True, rejections=["one member is behind"]), ""),
        (3, Handshakes(), "shares no CA"),
        (1, Handshakes(), ""),
        (1, Handshakes(rejections=["unknown CA"]), "no member accepts /root/proxy0: unknown CA"),
    ],
)
def test_members_decide_on_new_credentials_if_they_respond(stages, handshakes, error):
    machine, secret = installed(), SECRET
    machine.put("/root/proxy0/ca.pem", ca_bundle(secret.client_cas))
    machine.install(PROXY)
    machine.handshakes = handshakes
    assert not visible(machine.install(PROXY))[1:]  # Unchanged files need no member.
    for _ in range(stages):
        secret = secret.rotated(NOW_S)
    machine.put("/root/proxy0/ca.pem", ca_bundle(secret.client_cas))
    if error:
        with pytest.raises(CommandFailed, match=error):
            machine.install(PROXY)
    else:
        assert not restarts(machine.install(PROXY))
        assert machine.text(f"{PROXY.files_dir}/credentials/ca.pem") == ca_bundle(secret.client_cas)


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "other-members"])
def test_proxy_is_not_started_for_members_that_reject_it(is_first):
    machine = installed() if is_first else installed(PROXY)
    flags = FLAGS[PROXY] if is_first else {"join": "10.0.0.10:2381"}
    machine.handshakes = Handshakes(rejections=["10.0.0.10:2381: wrong version number"])
    with pytest.raises(CommandFailed, match=r"no member accepts .*: wrong version number"):
        machine.install(PROXY, flags)
    machine.handshakes = Handshakes()  # The members may start later.
    assert restarts(machine.install(PROXY, flags)) == [PROXY.unit]


@pytest.mark.live
@pytest.mark.slow
def test_real_member_accepts_only_credentials_that_work_in_both_directions(tmp_path):
    def result(name):
        flags = {"endpoints": f"https://{member.address}", "credentials": str(tmp_path / name)}
        handshakes = checks.try_credentials(flags, {})
        return handshakes.is_accepted, len(handshakes.rejections)

    with Site(tmp_path) as site:
        (member,) = site.start_cluster().members
        current = site.issue("current", f"--proxy --host {HOST}")
        site.secret_file.write_text(ClusterSecret.create(time.time()).encode())
        for name in ("foreign", "one-way"):
            site.issue(name, f"--proxy --host {HOST}")
        (tmp_path / "one-way/ca.pem").write_bytes((tmp_path / current.ca).read_bytes())
        assert [result(name) for name in ("current", "foreign", "one-way")] == [(True, 0), (False, 1), (False, 1)]
        member.stop()
        assert result("current") == (False, 0)
