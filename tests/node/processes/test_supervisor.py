"""A member's processes start and stop together (docs/internals/processes.md, behaviour S49-S54): real processes,
with stub children."""

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node import datadir
from kvorum.node.disk_state import claim_identity
from kvorum.node.flags import Start, parse
from kvorum.node.identity import MemberIdentity, encode_bootstrap_entry, write_identity
from kvorum.node.initial_cluster import parse_initial_cluster
from kvorum.node.processes import generation
from kvorum.node.processes.child import Role
from kvorum.node.processes.supervisor import CODE_REPLACED, ExitStatus, Supervisor
from kvorum.node.raft.wal.segment import segment_name
from kvorum.node.start.first_start import bootstrap_identity
from loadtest.harness.launcher import wait_until
from loadtest.harness.processes import is_alive
from tests.node.members import READY, ROLES, Member
from tests.waiting import DEADLINE_S

IDENTITY = MemberIdentity(1, 2, True, ())

pytestmark = pytest.mark.live

MakeMember = Callable[..., Member]


@pytest.fixture
def make_member(tmp_path: Path) -> Iterator[MakeMember]:
    members: list[Member] = []
    directory = tmp_path / ("too-long-for-a-socket-path-" * 4)
    directory.mkdir()

    def make(heartbeat_timeout_s: float = 10.0, stop_timeout_s: float = 10.0) -> Member:
        members.append(Member(directory, heartbeat_timeout_s, stop_timeout_s))
        return members[-1]

    yield make
    for member in members:
        member.close()


@pytest.fixture
def member(make_member: MakeMember) -> Member:
    return make_member()


class TestStart:
    @pytest.mark.slow
    def test_every_child_gets_ids_run_dir_listeners_and_title(self, member: Member) -> None:
        member.start("--front-workers=2")
        reports = {name: member.report(name) for name in ("apply0", "raft0", "watch0", "front0", "front1")}
        assert len(member.children()) == 5
        assert {report["pid"] for report in reports.values()} == set(member.children())
        assert len({report["run_dir"] for report in reports.values()}) == 1
        assert len({report["incarnation"] for report in reports.values()}) == 1
        assert 0 <= reports["raft0"]["incarnation"] < 2**48
        assert reports["apply0"]["member_id"] == 0x8E9E05C52164694D
        assert reports["apply0"]["cluster_id"] == 0xCDF818194E3A8C32
        for name, report in reports.items():
            served = {"front": [["unix://k.sock", "grpc+http"]], "raft0": [["unix://p.sock", "peers"]]}
            assert report["listeners"] == served.get(name.rstrip("01") if "front" in name else name, [])
            assert report["title"] == f"kvorum-{name if name.startswith('front') else name[:-1]}"

    @pytest.mark.slow
    def test_startup_logs_etcd_ready_and_serving_messages(self, member: Member) -> None:
        """SL6, SL8, SL9."""
        member.start("--listen-metrics-urls=unix://metrics.sock")
        for message in ("serving client traffic insecurely; this is strongly discouraged!", "serving metrics"):
            member.wait_for(message)
        lines = member.lines()
        messages = [line["msg"] for line in lines]
        assert messages.count("ready to serve client requests") == 1
        assert messages.index("starting an etcd server") < messages.index("ready to serve client requests")
        insecure = lines[messages.index("serving client traffic insecurely; this is strongly discouraged!")]
        assert (insecure["traffic"], insecure["address"]) == ("grpc+http", "k.sock")
        assert lines[messages.index("serving metrics")]["address"] == "unix://metrics.sock"
        assert {line["level"] for line in lines} <= {"info", "warn"}

    @pytest.mark.slow
    def test_systemd_is_notified_only_once_across_restarts(self, member: Member, tmp_path: Path) -> None:
        """S54."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
            name = f"\0kvorum-test-{os.getpid()}"
            daemon.bind(name)
            daemon.settimeout(DEADLINE_S)
            member.start(environ={"NOTIFY_SOCKET": "@" + name[1:]})
            assert daemon.recv(100) == b"READY=1"
            member.wait_for("successfully notified init daemon")
            os.kill(member.report("raft0")["pid"], signal.SIGKILL)
            member.wait_for(READY, 2)
            assert member.count("notifying init daemon") == 1

    def test_raft_child_gets_bootstrap_entry_and_peers_from_initial_cluster(
        self, member: Member, make_member: MakeMember
    ) -> None:
        """CL-3."""
        cluster = "--initial-cluster=b=http://127.0.0.1:2,m=http://127.0.0.1:1"
        member.start(cluster, "--initial-advertise-peer-urls=http://127.0.0.1:1")
        identity = bootstrap_identity("m", parse_initial_cluster(cluster.partition("=")[2]), "etcd-cluster")
        report = member.report("raft0")
        assert bytes.fromhex(report["founding"]) == encode_bootstrap_entry(identity)
        assert report["member_id"] == identity.member_id
        assert report["remotes"] == [
            [first.id, list(first.peer_urls)] for first in identity.members if first.name == "b"
        ]

    @pytest.mark.slow
    def test_restart_with_other_initial_flags_keeps_member_and_cluster_ids(self, member: Member) -> None:
        """S40."""
        member.start("--initial-cluster-token=t")
        first = member.report("raft0")
        member.signal(signal.SIGTERM)
        member.wait_exit_status()
        member.start("--initial-cluster-token=u", "--initial-cluster=x=http://x:1", "--initial-cluster-state=existing")
        second = member.report("raft0")
        assert second["incarnation"] != first["incarnation"]
        for key in ("member_id", "cluster_id", "founding", "remotes"):
            assert second[key] == first[key]


class TestOneFaultDomain:
    @pytest.mark.slow
    @pytest.mark.parametrize("role", ROLES)
    def test_killed_child_restarts_all_processes(self, member: Member, role: str) -> None:
        member.start()
        before = member.report("front0")
        pids = member.children()
        os.kill(member.report(f"{role}0")["pid"], signal.SIGKILL)
        member.wait_for(READY, 2)
        after = member.report("front0")
        assert after["incarnation"] != before["incarnation"]
        assert after["run_dir"] != before["run_dir"]
        assert not Path(before["run_dir"]).exists()
        assert not any(is_alive(pid) for pid in pids)
        assert len(member.children()) == len(ROLES)
        assert member.incarnation_served() == after["incarnation"]
        failure = next(line for line in member.lines() if line["level"] == "error")
        assert failure["reason"] == "killed by signal 9"
        assert failure["process"] == ("front0" if role == "front" else role)

    @pytest.mark.slow
    def test_client_connections_stay_queued_across_process_restart(self, member: Member) -> None:
        member.start()
        os.kill(member.report("front0")["pid"], signal.SIGSTOP)
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(DEADLINE_S)
            client.connect(f"/proc/{member.pid}/cwd/k.sock")
            before = member.report("front0")
            os.kill(member.report("apply0")["pid"], signal.SIGKILL)
            member.wait_for(READY, 2)
            served = int(client.recv(100))
        assert served == member.report("front0")["incarnation"] != before["incarnation"]

    @pytest.mark.slow
    @pytest.mark.parametrize("role", ROLES)
    def test_child_missing_heartbeats_restarts_all_processes(self, make_member: MakeMember, role: str) -> None:
        member = make_member(heartbeat_timeout_s=2.0)
        member.start()
        pid = member.report(f"{role}0")["pid"]
        os.kill(pid, signal.SIGSTOP)
        member.wait_for(READY, 2)
        assert not is_alive(pid)
        failure = next(line for line in member.lines() if line["level"] == "error")
        assert failure["reason"] == "no heartbeat for 2 s"

    @pytest.mark.slow
    def test_paused_supervisor_does_not_restart_healthy_children(self, make_member: MakeMember) -> None:
        """Heartbeats sent meanwhile are read before the timeout is checked."""
        member = make_member(
            heartbeat_timeout_s=4.0
        )  # on a busy machine a healthy child may be silent for a second or two
        member.start()
        member.signal(signal.SIGSTOP)
        until_s = time.monotonic() + 4.5
        wait_until(lambda: time.monotonic() > until_s, "more than the limit to pass")
        member.signal(signal.SIGCONT)
        member.order_children("finish-once-raft")
        assert member.wait_exit_status() == 0
        assert member.count(READY) == 1

    @pytest.mark.slow
    def test_member_that_was_paused_as_a_whole_is_not_restarted(self, make_member: MakeMember) -> None:
        member = make_member(heartbeat_timeout_s=3.0)
        member.start()
        raft = member.report("raft0")["pid"]
        member.signal(signal.SIGSTOP)
        os.kill(raft, signal.SIGSTOP)
        paused_s = time.monotonic()
        wait_until(lambda: time.monotonic() > paused_s + 3.2, "more than the limit to pass")
        member.signal(signal.SIGCONT)
        wait_until(lambda: time.monotonic() > paused_s + 3.4, "the supervisor to resume first")
        os.kill(raft, signal.SIGCONT)
        member.order_children("finish-once-raft")
        assert member.wait_exit_status() == 0
        assert member.count(READY) == 1

    @pytest.mark.slow
    def test_busy_child_is_not_restarted(self, make_member: MakeMember) -> None:
        member = make_member(heartbeat_timeout_s=2.0)
        member.start()
        member.order_children("spin-once-watch")
        assert member.wait_exit_status() == 0
        assert member.count(READY) == 1

    @pytest.mark.slow
    def test_requested_restart_is_not_logged_as_failure(self, member: Member) -> None:
        member.start()
        first = member.report("raft0")
        member.order_children("restart-once-raft")
        member.wait_for(READY, 2)
        assert member.report("raft0")["incarnation"] != first["incarnation"]
        assert not is_alive(first["pid"])
        restart_line = next(line for line in member.lines() if line["msg"] == "restarting all member processes")
        assert (restart_line["level"], restart_line["reason"]) == ("info", "told to ask for another generation")
        assert not [line for line in member.lines() if line["level"] in ("warn", "error")]

    @pytest.mark.slow
    def test_force_new_cluster_applies_only_until_first_ready_generation(self, member: Member) -> None:
        """S41: members that join it later must not be dropped because a process fails."""
        member.order_children("die-once-watch")
        member.start("--force-new-cluster")
        assert member.count("a member process failed; restarting all processes") == 1
        assert member.report("raft0")["force_new_cluster"]
        member.order_children("restart-once-raft")
        member.wait_for(READY, 2)
        assert not member.report("raft0")["force_new_cluster"]

    @pytest.mark.slow
    def test_child_failure_during_startup_is_retried(self, member: Member) -> None:
        member.order_children("die-once-apply")
        member.start()
        failure = next(line for line in member.lines() if line["level"] == "error")
        assert (failure["process"], failure["reason"]) == ("apply", "told to die (exited with 3)")
        assert not failure["was-ready"]

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("order", "reason"),
        [("die-watch", "watch: told to die (exited with 3)"), ("raise-raft", "raft: RuntimeError: told to raise")],
    )
    def test_member_exits_1_after_three_failed_startups(self, member: Member, order: str, reason: str) -> None:
        member.order_children(order)
        member.launch()
        assert member.wait_exit_status() == 1
        lines = member.lines()
        assert sum("was-ready" in line for line in lines) == 3
        assert lines[-1]["level"] == "fatal"
        assert lines[-1]["error"].startswith(reason)
        assert READY not in member.messages()

    @pytest.mark.slow
    def test_child_exception_is_logged_with_traceback(self, member: Member) -> None:
        member.order_children("raise-apply")
        member.launch()
        assert member.wait_exit_status() == 1
        logged = next(line for line in member.lines() if line["msg"] == "process failed")
        assert logged["process"] == "kvorum-apply"
        assert "in main" in logged["stacktrace"]


class TestStop:
    @pytest.mark.slow
    @pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
    def test_signal_stops_child_processes_in_order(self, member: Member, number: signal.Signals) -> None:
        """S49, S50; the terminal's Ctrl-C reaches the children too."""
        member.start()
        member.record_pids()
        run_dir = Path(member.report("raft0")["run_dir"])
        os.killpg(member.pid, number)
        assert member.wait_exit_status() == -number
        assert [line["role"] for line in member.lines() if line["msg"] == "child stops"] == [
            "front",
            "raft",
            "apply",
            "watch",
        ]
        messages = member.messages()
        assert messages.index("received signal; shutting down") < messages.index("closing etcd server")
        assert messages[-1] == "closed etcd server"
        assert member.all_exited()
        assert not run_dir.exists()
        assert not (member.directory / "k.sock").exists()

    @pytest.mark.slow
    def test_child_ignoring_stop_is_killed_and_further_signals_are_ignored(self, make_member: MakeMember) -> None:
        member = make_member(stop_timeout_s=2.0)
        member.order_children("linger-raft")
        member.start()
        member.record_pids()
        member.signal(signal.SIGTERM)
        member.wait_for("closing etcd server")
        member.signal(signal.SIGINT)
        member.signal(signal.SIGTERM)
        assert member.wait_exit_status() == -signal.SIGTERM
        killed = next(line for line in member.lines() if line["msg"].startswith("processes did not stop"))
        assert set(killed["processes"]) == {"raft", "apply", "watch"}
        assert member.all_exited()

    @pytest.mark.slow
    def test_sigterm_stops_member_that_is_not_yet_ready(self, member: Member) -> None:
        member.order_children("long-apply")
        member.launch()
        member.wait_for("long operation started")
        member.signal(signal.SIGTERM)
        assert member.wait_exit_status() == -signal.SIGTERM
        assert READY not in member.messages()

    @pytest.mark.slow
    def test_removed_member_exits_0(self, member: Member) -> None:
        """S53, M18."""
        member.start()
        member.record_pids()
        member.order_children("finish-once-raft")
        assert member.wait_exit_status() == 0
        assert member.all_exited()
        lines = member.lines()
        logged = [line["msg"] for line in lines].index("server error")
        assert lines[logged]["error"] == "the member has been permanently removed from the cluster"
        assert lines[logged + 1]["msg"] == "data-dir used by this member must be removed"
        assert [line["role"] for line in lines if line["msg"] == "child stops"] == ["front", "raft", "apply", "watch"]

    @pytest.mark.slow
    def test_children_die_with_their_supervisor(self, member: Member) -> None:
        member.start()
        member.record_pids()
        stale_run_dir = Path(member.report("raft0")["run_dir"])
        member.signal(signal.SIGKILL)
        assert member.wait_exit_status() == -signal.SIGKILL
        wait_until(member.all_exited, "the children to die", DEADLINE_S)
        assert stale_run_dir.exists()
        member.start()
        assert not stale_run_dir.exists()

    def test_sigstopped_child_dies_with_supervisor(self, member: Member) -> None:
        member.start()
        member.record_pids()
        os.kill(member.report("apply0")["pid"], signal.SIGSTOP)
        member.signal(signal.SIGKILL)
        member.wait_exit_status()
        wait_until(member.all_exited, "the children to die", DEADLINE_S)


def test_sigterm_interrupts_restart_back_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In this process: the signal comes with the line that the log writes just before the wait."""
    monkeypatch.setattr(generation, "BACK_OFF_S", (3600.0,))
    parsed = parse(["kvorum", f"--data-dir={tmp_path}"], {}, lambda path: b"")
    assert isinstance(parsed, Start)

    def sink(level: Level, line: bytes) -> None:
        if level is Level.ERROR and b"restarting all processes" in line:
            os.kill(os.getpid(), signal.SIGTERM)

    log = Logger((sink,), Level.INFO, LogFormat.JSON)
    datadir.prepare(str(tmp_path), "", log)
    claim_identity(parsed.config, IDENTITY)
    lock_fd = datadir.lock(str(tmp_path))
    handler = signal.getsignal(signal.SIGTERM)
    entries = {Role.RAFT: "tests.node.no_such_module:main"}
    supervisor = Supervisor(
        parsed.config,
        IDENTITY,
        (),
        lock_fd,
        log,
        on_ready=lambda: None,
        on_stopping=lambda: None,
        entries=entries,
    )
    try:
        assert supervisor.run() == ExitStatus(signal.SIGTERM)
    finally:
        os.close(lock_fd)
    assert signal.getsignal(signal.SIGTERM) is handler
    assert not (tmp_path / "member" / "run").is_symlink()


def test_member_exits_instead_of_restarting_into_a_replaced_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = parse(["kvorum", f"--data-dir={tmp_path}"], {}, lambda path: b"")
    assert isinstance(parsed, Start)
    monkeypatch.setattr("kvorum.node.processes.supervisor.is_code_replaced", lambda: True)
    log = Logger((), Level.FATAL, LogFormat.JSON)
    datadir.prepare(str(tmp_path), "", log)
    claim_identity(parsed.config, IDENTITY)
    lock_fd = datadir.lock(str(tmp_path))
    supervisor = Supervisor(
        parsed.config,
        IDENTITY,
        (),
        lock_fd,
        log,
        on_ready=lambda: None,
        on_stopping=lambda: None,
        entries={Role.RAFT: "tests.node.no_such_module:main"},
    )
    try:
        assert supervisor.run() == ExitStatus(None, 1, CODE_REPLACED)
    finally:
        os.close(lock_fd)


class TestInitialCheck:
    """MA34; in this process, with a stub check."""

    @pytest.fixture
    def run(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], ExitStatus]:
        """Runs a member that has data, with an order for its stub check or children."""
        monkeypatch.setattr("kvorum.node.processes.supervisor.CHECK_ENTRY", "tests.node.children:check")
        parsed = parse(["kvorum", f"--data-dir={tmp_path}"], {}, lambda path: b"")
        assert isinstance(parsed, Start)
        config = replace(parsed.config, feature_gates=frozenset({"InitialCorruptCheck"}))
        for path in (Path(config.wal_path) / segment_name(0, 0), Path(config.db_path) / "CURRENT"):
            path.parent.mkdir(parents=True)
            path.touch()
        write_identity(config.data_dir, IDENTITY)

        def run(order: str) -> ExitStatus:
            (tmp_path / order).touch()
            lock_fd = datadir.lock(str(tmp_path))
            supervisor = Supervisor(
                config,
                IDENTITY,
                (),
                lock_fd,
                Logger((), Level.FATAL, LogFormat.JSON),
                on_ready=lambda: None,
                on_stopping=lambda: None,
                entries={Role.RAFT: "tests.node.children:main"},
            )
            try:
                return supervisor.run()
            finally:
                os.close(lock_fd)

        return run

    def test_initial_corrupt_check_mismatch_fails_startup(
        self, run: Callable[[str], ExitStatus], tmp_path: Path
    ) -> None:
        with pytest.raises(StartFailed, match=r"^1 found data inconsistency with peers$"):
            run("differ-apply")
        assert not (tmp_path / "report-raft0").exists()

    def test_initial_corrupt_check_error_fails_startup(self, run: Callable[[str], ExitStatus]) -> None:
        with pytest.raises(
            StartFailed, match=r"^1 failed to fetch hash \(RuntimeError: told to raise \(exited with 1\)\)$"
        ):
            run("raise-apply")

    def test_sigterm_interrupts_initial_corrupt_check(self, run: Callable[[str], ExitStatus], tmp_path: Path) -> None:
        assert run("linger-apply") == ExitStatus(signal.SIGTERM)
        assert not (tmp_path / "report-raft0").exists()

    @pytest.mark.slow
    def test_passing_initial_corrupt_check_starts_member(
        self, run: Callable[[str], ExitStatus], tmp_path: Path
    ) -> None:
        assert run("finish-once-raft") == ExitStatus(None)
        assert (tmp_path / "report-raft0").exists()


class TestLock:
    @pytest.mark.slow
    def test_second_member_on_same_data_dir_exits_1(self, member: Member, make_member: MakeMember) -> None:
        """Q9."""
        member.start()
        second = make_member()
        second.launch("--listen-client-urls=unix://other.sock")
        assert second.wait_exit_status() == 1
        last = second.lines()[-1]
        assert (last["level"], last["msg"]) == ("fatal", "discovery failed")
        assert last["error"] == "data directory d is in use by another process (d/member/lock is locked)"
        assert member.count(READY) == 1

    @pytest.mark.slow
    def test_every_child_holds_data_dir_lock(self, member: Member) -> None:
        member.start()
        lock = (member.data_dir / "member" / "lock").stat()
        for pid in member.children():
            held = [fd for fd in Path(f"/proc/{pid}/fd").iterdir() if fd.exists() and fd.stat().st_ino == lock.st_ino]
            assert len(held) == 1
            assert "FLOCK" in Path(f"/proc/{pid}/fdinfo/{held[0].name}").read_text()


@pytest.fixture
def member_in_long_path(tmp_path: Path) -> Iterator[Member]:
    directory = tmp_path / ("x" * 100)
    directory.mkdir()
    member = Member(directory, 10.0, 10.0)
    yield member
    member.close()


def test_children_inherit_no_unexpected_file_descriptors(member_in_long_path: Member) -> None:
    """Besides the standard streams: the lock, the lifeline, the listeners, the exit pipe, and the run directory (whose
    path is too long here for sockets). Raft and apply also have the start gate."""
    member = member_in_long_path
    member.start()
    for name, sockets in (("apply0", 2), ("front0", 2), ("raft0", 3)):
        pid, run_dir = member.report(name)["pid"], member.report(name)["run_dir"]
        links = [str(fd.readlink()) for fd in Path(f"/proc/{pid}/fd").iterdir() if int(fd.name) > 2]
        kinds = sorted(link.partition(":")[0] for link in links if link != "/dev/null")
        lock = str(member.data_dir / "member" / "lock")
        assert kinds == sorted([lock, run_dir, "pipe", *["socket"] * sockets])
