"""The plans of `install member --from-etcd` and its abort, also if they are killed after any step."""

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net import cluster_secret
from kvorum.install import own_files, plan, renewal, steps, takeover
from kvorum.install.command import read_flags
from kvorum.install.configure import Request
from kvorum.install.interfaces import Etcd, EtcdOptions, EtcdPeer, EtcdSurvey, EtcdUnit, Findings
from kvorum.install.layout import ETCD_DROP_IN, GATEWAY, MEMBER, is_within
from tests.kvorum.install.machine import NOW_S, OLD, SECRET, FakeMachine, installed, visible

SETTINGS = {
    "name": "etcd0",
    "join": "http://10.0.0.10:2380,http://10.0.0.11:2380,http://10.0.0.12:2380",
    "initial-advertise-peer-urls": "http://10.0.0.10:2380",
    "advertise-client-urls": "https://10.0.0.10:2379",
    "listen-client-urls": "https://10.0.0.10:2379",
    "cert-file": "/etc/etcd/server.pem",
    "key-file": "/etc/etcd/server.key",
    "trusted-ca-file": "/etc/etcd/ca.pem",
}
ETCD = Etcd("etcd.service", "/var/lib/etcd", "/var/lib/etcd/member/wal", 7, 1, [1, 2, 3], SETTINGS)
CLIENT = {"cert": "/etc/etcd/admin.pem", "key": "/etc/etcd/admin.key"}
COPY = "/var/lib/kvorum/etcd"
ETCD_PEER, WAITING, COMMITTED, UNKNOWN = EtcdPeer


class EtcdMachine(FakeMachine):
    etcd = ETCD
    etcd_unit = EtcdUnit()
    obstacles = ()
    others = (WAITING, WAITING)

    def __init__(self):
        super().__init__()
        self.running[ETCD.unit] = ()
        self.put("/etc/etcd/ca.pem", "ca", "root")
        self.issue("server")
        self.issue("admin")

    def issue(self, name):
        pair = cluster_secret.issue(SECRET.client_cas, name, (), NOW_S, 60)
        self.put(f"/etc/etcd/{name}.pem", pair.certificate_pem, "root")
        self.put(f"/etc/etcd/{name}.key", pair.key_pem, "root")

    def survey_etcd(self, options, given, client):
        assert ETCD.unit in self.running
        return EtcdSurvey(self.etcd, self.obstacles, unit=self.etcd_unit)

    def query_others(self, config, cluster_id, withdraws):
        return dict(zip("bc", self.others, strict=True))

    def apply(self, step):
        match step:
            case steps.StopEtcd():
                assert ETCD.fence in self.loaded
                self.stop(ETCD.unit)
            case steps.CopyEtcd(etcd):
                assert ETCD.unit not in self.running
                self.put(f"{etcd.member_dir}/etcd/summary", "", "kvorum")
            case steps.Withdraw(etcd):
                assert MEMBER.unit not in self.running
                takeover.check_abort(self, etcd, withdraws=True)
            case steps.DeleteTree(path):
                self.files = {name: file for name, file in self.files.items() if not is_within(name, path)}
            case steps.Remove(path) if path not in self.links:
                self.files.pop(path, None)
            case steps.Systemctl("start --no-block etcd.service"):
                assert ETCD.fence not in self.loaded
                self.running[ETCD.unit] = ()
            case _:
                super().apply(step)
        assert not self.etcd_can_start() or MEMBER.unit not in self.enabled | self.running.keys()
        has_copy = (
            f"{self.settings(MEMBER)['data-dir']}/etcd" in self.files if MEMBER.settings_file in self.files else True
        )
        assert has_copy or not self.etcd_can_start()

    def etcd_can_start(self):
        return ETCD.fence not in self.files or ETCD.unit in self.running

    def commit(self):
        self.init_cluster()
        self.apply(steps.DeleteTree(COPY))


def take_over(changes, given=None, options=None):
    takeover.install(changes, Request(MEMBER, OLD, given or {}, enables=True, client=CLIENT), options or EtcdOptions())


def waiting():
    machine = EtcdMachine()
    machine.run(take_over)
    return machine


def test_member_keeps_etcds_settings_and_gets_no_authentication_or_retention():
    machine = waiting()
    settings = machine.settings(MEMBER)
    assert {name: settings[name] for name in SETTINGS} == SETTINGS | {
        name: f"{own_files.DIRECTORY}/{name}" for name in MEMBER.inputs if name in SETTINGS
    }
    assert not settings.keys() & {"enable-auth", "initial-retention"}
    assert f"export ETCDCTL_CACERT={own_files.DIRECTORY}/cacert" in machine.text(own_files.ROOT_ENV)
    assert not visible(machine.plan(take_over))


@pytest.mark.full
@pytest.mark.parametrize("first", [take_over, takeover.abort])
@pytest.mark.parametrize("second", [take_over, takeover.abort])
def test_either_command_completes_after_a_kill_of_either(first, second):
    machine = EtcdMachine() if first is take_over else waiting()
    for step in machine.plan(first).steps:
        machine.apply(step)
        after = machine.copy()
        if after.etcd_can_start():  # as after a reboot
            after.running[ETCD.unit] = ()
        after.run(second)
        expected = {MEMBER.unit} if second is take_over else {ETCD.unit}
        assert after.running.keys() == expected, step
        assert (f"{COPY}/summary" in after.files) == (second is take_over), step


@pytest.mark.parametrize("is_wiped", [False, True])
def test_after_the_commit_etcd_is_neither_copied_nor_started_again(is_wiped):
    machine = waiting()
    machine.commit()
    if is_wiped:
        machine.apply(steps.DeleteTree("/var/lib/kvorum"))
    assert not any(isinstance(step, steps.CopyEtcd) for step in machine.plan(take_over).steps)
    with pytest.raises(CommandFailed, match="must not start again"):
        machine.plan(takeover.abort)


def test_abort_asks_the_others_only_after_an_agreement_and_again_once_the_member_has_stopped():
    machine = waiting()
    machine.others = (UNKNOWN, UNKNOWN)
    planned = machine.plan(takeover.abort)
    machine.put(f"{COPY}/agreed", "", "kvorum")
    with pytest.raises(CommandFailed, match="may have served"):
        machine.plan(takeover.abort)
    with pytest.raises(CommandFailed, match="may have served"):
        list(map(machine.apply, planned.steps))
    assert not machine.etcd_can_start()


@pytest.mark.parametrize(
    ("others", "error"),
    [
        ([], ""),
        ([WAITING, ETCD_PEER], ""),
        ([ETCD_PEER, UNKNOWN], ""),
        ([WAITING, UNKNOWN, UNKNOWN], ""),
        ([WAITING, WAITING, UNKNOWN, UNKNOWN], ""),
        ([UNKNOWN, UNKNOWN], "may have served"),
        ([WAITING, UNKNOWN, UNKNOWN, UNKNOWN], "may have served"),
        ([WAITING, COMMITTED], "has created"),
    ],
)
def test_abort_needs_proof_that_kvorum_has_no_quorum(others, error):
    states = {str(index): state for index, state in enumerate(others)}
    if error:
        with pytest.raises(CommandFailed, match=error):
            takeover.check_others(states)
    else:
        takeover.check_others(states)


def test_rejections_precede_any_step():
    machine = EtcdMachine()
    for name in ("join", "cluster-secret", "enable-auth"):
        with pytest.raises(CommandFailed, match=f"combined with --{name}"):
            machine.plan(take_over, {name: "x"})
    machine.obstacles = ("one", "two")
    with pytest.raises(CommandFailed, match="- one\n- two"):
        machine.plan(take_over)
    with pytest.raises(CommandFailed, match="has a kvorum member already"):
        installed(MEMBER).plan(take_over)
    with pytest.raises(CommandFailed, match="would start without it"):
        waiting().install(MEMBER, {"data-dir": "/srv/other"})


def test_gateway_drops_the_files_of_its_probes_with_its_standby_endpoints():
    assert read_flags(GATEWAY, ["--standby-endpoints="]) == dict.fromkeys(("standby-endpoints", *CLIENT, "cacert"), "")


def test_renewal_copies_only_complete_pairs_and_outlives_the_originals():
    machine, copy = waiting(), f"{own_files.DIRECTORY}/key-file"
    assert "PathChanged=/etc/etcd/server.key\n" in machine.text("/etc/systemd/system/kvorum-renew.path")
    old_key = machine.text(copy)
    machine.issue("server")
    new_key = machine.text("/etc/etcd/server.key")
    machine.put("/etc/etcd/server.key", old_key, "root")
    with pytest.raises(CommandFailed, match="not a certificate and its key"):
        machine.run(renewal.renew)
    machine.put("/etc/etcd/server.key", new_key, "root")
    machine.run(renewal.renew)
    machine.put(f"{own_files.DIRECTORY}/trusted-ca-file", "the operator's edit", "kvorum")
    assert not machine.plan(renewal.renew).steps
    machine.apply(steps.DeleteTree("/etc/etcd"))
    assert "is missing" in machine.run(renewal.renew).notes[0]
    assert (machine.text(copy), machine.files[copy].owner) == (new_key, "kvorum")


@pytest.mark.parametrize("etcd_runs", [True, False])
@pytest.mark.parametrize("is_disabled", [True, False])
def test_after_a_rollback_the_old_data_is_not_served_and_etcd_can_be_replaced_again(etcd_runs, is_disabled):
    machine = waiting()
    machine.commit()
    del machine.files[ETCD.fence]
    machine.plan(take_over)  # The operator may have deleted etcd's unit.
    if is_disabled:
        FakeMachine.apply(machine, steps.Systemctl(f"disable --now {MEMBER.unit}"))
    else:
        del machine.running[MEMBER.unit]
    if etcd_runs:
        machine.running[ETCD.unit] = ()
    with pytest.raises(CommandFailed, match="may lack etcd's later writes"):
        machine.plan(take_over)

    machine.enabled.discard(MEMBER.unit)
    machine.running[ETCD.unit] = ()
    machine.apply(steps.Remove(MEMBER.settings_file))
    machine.apply(steps.DeleteTree("/var/lib/kvorum"))
    machine.run(take_over)
    assert machine.running.keys() == {MEMBER.unit} and f"{COPY}/summary" in machine.files


@pytest.mark.parametrize(
    ("name", "given", "expected"),
    [
        (None, {}, "admin"),
        ("other", {}, "other"),
        ("root", {}, None),
        ("other", {"restore-allowed-cn": "third"}, "third"),
        ("other", {"restore-allowed-cn": ""}, None),
    ],
)
def test_name_of_the_last_given_certificate_may_restore(name, given, expected):
    machine = waiting()
    machine.commit()
    client = {}
    if name:
        machine.issue(name)
        client = {"cert": f"/etc/etcd/{name}.pem", "key": f"/etc/etcd/{name}.key"}
    machine.run(plan.install_role, Request(MEMBER, OLD, given, enables=True, client=client))
    assert machine.settings(MEMBER).get("restore-allowed-cn") == expected


def test_kvorumctl_does_not_verify_a_generated_certificate():
    machine = EtcdMachine()
    machine.run(take_over, {"auto-tls": "true", "cert-file": "", "key-file": ""})
    assert "export ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true" in machine.text(own_files.ROOT_ENV)
    assert "SKIP_TLS_VERIFY" not in waiting().text(own_files.ROOT_ENV)


def on_disks(data_dir, wal_dir, mounted):
    machine = EtcdMachine()
    machine.mounted = mounted
    machine.etcd = ETCD._replace(data_dir=data_dir, wal_dir=wal_dir or f"{data_dir}/member/wal")
    for directory in (data_dir, machine.etcd.wal_dir):
        machine.put(directory, None, "etcd")
    return machine


@pytest.mark.parametrize(
    ("data_dir", "wal_dir", "mounted", "expected", "hidden"),
    [
        ("/var/lib/etcd", "", ["/var"], ("/var/lib/kvorum", None), []),
        ("/srv/etcd", "/srv/wal", [], ("/var/lib/kvorum", None), []),
        ("/var/lib/etcd", "", ["/var/lib/etcd"], ("/var/lib/etcd/kvorum", None), ["/var/lib/etcd"]),
        ("/var/lib/etcd", "", ["/var/lib/etcd", "/var/lib/kvorum"], ("/var/lib/kvorum", None), []),
        ("/ssd/etcd", "/ssd/wal", ["/ssd"], ("/ssd/kvorum", None), []),
        ("/etcd", "", ["/etcd/member"], ("/etcd/member/kvorum", None), ["/etcd", "/etcd/member"]),
        ("/ssd/etcd", "/nvme/wal", ["/ssd", "/nvme"], ("/ssd/kvorum", "/nvme/kvorum-wal"), []),
        ("/var/lib/etcd", "/wal", ["/wal"], ("/var/lib/kvorum", "/wal/kvorum-wal"), ["/wal"]),
        ("/ssd/etcd", "/var/lib/wal", ["/ssd"], ("/ssd/kvorum", "/var/lib/kvorum/wal"), []),
    ],
)
def test_member_stays_on_etcds_disks(data_dir, wal_dir, mounted, expected, hidden):
    machine = on_disks(data_dir, wal_dir, mounted)
    notes = machine.run(take_over).notes
    settings = machine.settings(MEMBER)
    assert (settings["data-dir"], settings.get("wal-dir")) == expected
    assert machine.files[data_dir].owner == "etcd"
    lines = (machine.read(MEMBER.drop_in) or b"").decode().splitlines()
    assert [line for line in lines if "Temporary" in line] == [f'TemporaryFileSystem="{path}:ro"' for path in hidden]
    assert any("do not delete" in note for note in notes) == bool(hidden)
    assert not visible(machine.plan(take_over))
    assert not visible(machine.install(MEMBER, {}))
    machine.run(takeover.abort)
    assert machine.running.keys() == {ETCD.unit}


def test_data_directory_may_be_named_through_a_link_into_etcds_directory():
    machine = on_disks("/ssd", "", ["/ssd"])
    machine.links["/var/lib/etcd"] = "/ssd"
    given = {"data-dir": "/var/lib/etcd/new"}
    machine.run(take_over, given)
    assert 'BindPaths=-"/ssd/new"' in machine.text(MEMBER.drop_in)
    assert not visible(machine.plan(take_over, given))


@pytest.mark.parametrize(
    ("given", "full", "error"),
    [
        ({"data-dir": "/ssd/etcd"}, [], "share a directory"),
        ({"data-dir": "/ssd"}, [], "share a directory"),
        ({"data-dir": "/ssd/etcd/member/new"}, [], "share a directory"),
        ({"wal-dir": "/nvme/wal"}, [], "share a directory"),
        ({}, ["/ssd"], "/ssd/kvorum needs .* --data-dir"),
        ({}, ["/nvme"], "/nvme/kvorum-wal needs .* --wal-dir"),
    ],
)
def test_directory_with_etcds_files_or_without_space_is_an_obstacle(given, full, error):
    machine = on_disks("/ssd/etcd", "/nvme/wal", ["/ssd", "/nvme"])
    machine.full = full
    with pytest.raises(CommandFailed, match=error):
        machine.plan(take_over, given)


def test_units_directives_hold_from_the_first_start_until_an_abort():
    machine = EtcdMachine()
    machine.etcd_unit = EtcdUnit(["[Service]\nIPAddressDeny=any\nMemoryMax=2G\nExecStartPost=/bin/announce"])
    with pytest.raises(CommandFailed, match="--drop-directives=ExecStartPost"):
        machine.plan(take_over)
    machine.run(take_over, {}, EtcdOptions(dropped_directives=["ExecStartPost"]))
    assert b"IPAddressDeny=any" in machine.running[MEMBER.unit][1][ETCD_DROP_IN]
    assert "memory-limit" not in machine.settings(MEMBER)
    assert not visible(machine.plan(take_over))
    machine.run(takeover.abort)
    assert ETCD_DROP_IN not in machine.files


@pytest.mark.parametrize("is_committed", [False, True])
def test_second_etcd_of_a_machine_is_rejected(is_committed):
    machine = waiting()
    if is_committed:
        machine.commit()
    with pytest.raises(CommandFailed, match=r"not of etcd-events\.service") as failure:
        machine.plan(take_over, {}, EtcdOptions("etcd-events"))
    assert "keyspace import" in failure.value.hint
    with pytest.raises(CommandFailed, match=r"not of etcd-events\.service"):
        machine.plan(takeover.abort, "etcd-events")
    machine.plan(take_over, {}, EtcdOptions("etcd"))


def test_member_reads_copies_of_etcds_private_token_keys():
    machine = EtcdMachine()
    machine.put("/etc/etcd/jwt.key", "key", "root")
    machine.findings = Findings(files={"/etc/etcd/jwt.key": "--auth-token"})
    machine.run(take_over, {"auth-token": "jwt,priv-key=/etc/etcd/jwt.key,sign-method=RS256"})
    copy = f"{own_files.DIRECTORY}/jwt-priv-key"
    assert machine.settings(MEMBER)["auth-token"] == f"jwt,priv-key={copy},sign-method=RS256"
    assert (machine.text(copy), machine.files[copy].owner) == ("key", "kvorum")


def test_peer_secret_replaces_etcds_peer_files_except_for_an_abort():
    peers = {name: SETTINGS[name].replace("http:", "https:") for name in ("join", "initial-advertise-peer-urls")}
    peers |= {f"peer-{name}": SETTINGS[name] for name in ("cert-file", "key-file", "trusted-ca-file")}
    etcd = ETCD._replace(settings=SETTINGS | peers | {"listen-peer-urls": "https://10.0.0.10:2380"})
    machine = EtcdMachine()
    survey = machine.survey_etcd(EtcdOptions(), {}, {})._replace(etcd=etcd)
    machine.survey_etcd = lambda *_: survey
    machine.run(take_over, {"peer-secret": "/root/cluster.pem"})
    settings = machine.settings(MEMBER)
    assert [name for name in settings if name.startswith("peer-")] == ["peer-secret"]
    assert settings["trusted-ca-file"] == f"{own_files.DIRECTORY}/trusted-ca-file"

    machine.put(f"{COPY}/agreed", "", "kvorum")
    machine.query_others = lambda *_, withdraws: dict.fromkeys("bc", UNKNOWN)
    with pytest.raises(CommandFailed, match="may have served"):
        machine.plan(takeover.abort)
    machine.query_others = lambda config, _id, withdraws: dict.fromkeys(
        "bc", UNKNOWN if config.join.peer_secret else ETCD_PEER
    )
    assert machine.plan(takeover.abort).steps
