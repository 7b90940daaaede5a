"""The command `kvorum` from outside: exit codes, what it writes where, and what it needs to start (behaviour 22)."""

import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest

from kvorum.node import __main__ as command
from kvorum.node.processes.supervisor import ExitStatus
from loadtest.harness.launcher import Port
from tests.node.members import READY, ROOT, Member
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.real_exec]

PEERS = "--listen-peer-urls=unix://p.sock"


def kvorum(*arguments: str, directory: Path, **environ: str) -> subprocess.CompletedProcess[str]:
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    return subprocess.run(
        [sys.executable, "-m", "kvorum.node", *arguments],
        cwd=directory,
        env={**clean, "PYTHONPATH": str(ROOT), **environ},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    created = Member(tmp_path)
    yield created
    created.close()


def last_line(result: subprocess.CompletedProcess[str]) -> tuple[str, str, str]:
    line = orjson.loads(result.stderr.splitlines()[-1])
    return line["level"], line["msg"], line["error"]


def test_help_and_version_go_to_standard_output(tmp_path: Path) -> None:
    for arguments, start in ((["--help"], "Usage:"), (["--version"], "etcd Version: 3.7.0\n")):
        result = kvorum(*arguments, directory=tmp_path)
        assert (result.returncode, result.stderr) == (0, "")
        assert result.stdout.startswith(start)
    assert list(tmp_path.iterdir()) == []


def test_usage_error_goes_to_standard_error(tmp_path: Path) -> None:
    result = kvorum("--nope", directory=tmp_path)
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr.startswith("flag provided but not defined: -nope\nUsage:\n")


def test_failed_flag_verification_is_logged_and_exits_1(tmp_path: Path) -> None:
    result = kvorum("foo", directory=tmp_path)
    assert (result.returncode, result.stdout) == (1, "")
    assert last_line(result) == ("warn", "failed to verify flags", '"foo" is not a valid flag')


def test_startup_failure_is_logged_in_requested_log_format(tmp_path: Path) -> None:
    result = kvorum("--log-format=console", "--heartbeat-interval=0", directory=tmp_path)
    assert result.returncode == 1
    assert result.stderr.split("\t")[1] == "warn"


def test_port_in_use_exits_1_without_writing_identity(tmp_path: Path) -> None:
    """S37."""
    port = Port()
    try:
        with socket.socket() as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # an earlier test may have used the port
            other.bind(("127.0.0.1", port.number))
            other.listen()
            url = f"http://127.0.0.1:{port.number}"
            urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", PEERS]
            result = kvorum(*urls, directory=tmp_path)
    finally:
        port.release()
    assert result.returncode == 1
    text = f"listen tcp 127.0.0.1:{port.number}: bind: address already in use"
    assert last_line(result) == ("fatal", "discovery failed", text)
    assert not (tmp_path / "default.kvorum" / "member" / "identity").exists()


def test_uncreatable_data_dir_exits_1(tmp_path: Path) -> None:
    result = kvorum("--data-dir=/proc/x", directory=tmp_path)
    assert result.returncode == 1
    text = "cannot access data directory: mkdir /proc/x: no such file or directory"
    assert last_line(result) == ("fatal", "discovery failed", text)


def test_name_missing_from_initial_cluster_exits_1(tmp_path: Path) -> None:
    """S31."""
    url = "unix://k.sock"
    flags = [f"--listen-client-urls={url}", "--advertise-client-urls=http://a:1", PEERS]
    result = kvorum("--name=a", "--initial-cluster=b=http://localhost:2380", *flags, directory=tmp_path)
    assert result.returncode == 1
    text = 'couldn\'t find local name "a" in the initial cluster configuration'
    assert last_line(result) == ("fatal", "discovery failed", text)


def test_join_of_unreachable_cluster_exits_1_without_writing_identity(tmp_path: Path) -> None:
    """S38."""
    with socket.socket() as unbound:
        unbound.bind(("127.0.0.1", 0))
        other = "http://{}:{}".format(*unbound.getsockname())
        flags = [PEERS, "--listen-client-urls=unix://k.sock", "--advertise-client-urls=http://a:1"]
        cluster = [f"--initial-cluster=default=http://a:1,b={other}", "--initial-cluster-state=existing"]
        result = kvorum(*flags, *cluster, directory=tmp_path)
    assert result.returncode == 1
    text = "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
    assert last_line(result) == ("fatal", "discovery failed", text)
    assert f"{other}/members" in result.stderr
    assert not (tmp_path / "default.kvorum" / "member" / "identity").exists()


def test_data_dir_of_another_program_exits_1(tmp_path: Path) -> None:
    wal = tmp_path / "default.kvorum" / "member" / "wal"
    wal.mkdir(parents=True, mode=0o700)
    (wal / "0000000000000000-0000000000000000.wal").touch()
    flags = [PEERS, "--listen-client-urls=unix://k.sock", "--advertise-client-urls=http://a:1"]
    result = kvorum(*flags, directory=tmp_path)
    assert result.returncode == 1
    assert "has no identity file but contains data" in last_line(result)[2]


def test_unopenable_log_output_exits_1(tmp_path: Path) -> None:
    result = kvorum("--log-outputs=none/k.log", directory=tmp_path)
    assert result.returncode == 1
    assert last_line(result)[1] == "failed to verify flags"


@pytest.mark.parametrize(
    ("missing", "text"),
    [
        ("rocksdict", "the required package rocksdict is not installed; "),
        ("opentelemetry.sdk", "--enable-distributed-tracing needs OpenTelemetry: pip install 'kvorum[tracing]'"),
    ],
)
def test_missing_python_package_is_named_in_startup_error(
    missing: str, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "find_spec", lambda name: None if name == missing else object())
    arguments = ["kvorum", f"--data-dir={tmp_path / 'd'}", "--enable-distributed-tracing"]
    assert command.run(arguments, {}) == ExitStatus(None, 1)
    line = orjson.loads(capfd.readouterr().err.splitlines()[-1])
    assert line["msg"] == "a required package is missing"
    assert line["error"].startswith(text)
    assert list(tmp_path.iterdir()) == []


def test_every_process_writes_to_every_log_output(member: Member) -> None:
    """SL4."""
    member.launch("--log-outputs=stderr,k.log")
    member.wait_for(READY)
    member.signal(signal.SIGTERM)
    member.wait_exit_status()
    assert (member.directory / "k.log").read_bytes() == member.log_path.read_bytes()
    assert member.count("child stops") == 4


class TestTls:
    URL = "unixs://tls.sock"
    PEER_FILES = ("cert-file", "key-file", "client-cert-file", "client-key-file")

    def test_missing_client_tls_file_exits_1(self, tmp_path: Path) -> None:
        """S34."""
        flags = [f"--listen-client-urls={self.URL}", "--advertise-client-urls=http://a:1", PEERS]
        result = kvorum(*flags, "--cert-file=none", "--key-file=none", directory=tmp_path)
        assert result.returncode == 1
        assert last_line(result) == ("fatal", "discovery failed", "open none: no such file or directory")

    def test_auto_tls_generates_certificate_once_and_reuses_it(self, member: Member) -> None:
        flags = [f"--listen-client-urls={self.URL}", "--auto-tls"]
        member.start(*flags)
        member.wait_for("serving client traffic securely")  # logged just after the readiness
        cert, key = (member.data_dir / "fixtures" / "client" / name for name in ("cert.pem", "key.pem"))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        assert key.stat().st_mode & 0o777 == 0o600
        created = cert.read_bytes()
        member.signal(signal.SIGTERM)
        member.wait_exit_status()
        member.start(*flags)
        assert cert.read_bytes() == created
        assert "found invalid file under data directory" not in [
            line["msg"] for line in member.lines() if line.get("filename") == "fixtures"
        ]

    @pytest.mark.parametrize(
        "flag", ["cert-file", "key-file", "client-cert-file", "client-key-file", "trusted-ca-file"]
    )
    def test_missing_peer_tls_file_exits_1(self, tmp_path: Path, flag: str) -> None:
        (tmp_path / "there").touch()
        flags = dict.fromkeys(("cert-file", "key-file", "client-cert-file", "client-key-file"), "there") | {
            flag: "none"
        }
        peer_flags = [f"--peer-{name}={path}" for name, path in flags.items()]
        clients = ["--listen-client-urls=unix://k.sock", "--advertise-client-urls=http://a:1"]
        result = kvorum(PEERS, *clients, *peer_flags, directory=tmp_path)
        assert result.returncode == 1
        assert last_line(result) == ("fatal", "discovery failed", "open none: no such file or directory")

    def test_peer_auto_tls_generates_peer_certificate(self, member: Member) -> None:
        member.start("--listen-peer-urls=unixs://p.sock", "--peer-auto-tls")
        assert member.report("raft0")["listeners"] == [["unixs://p.sock", "peers"]]
        cert, key = (member.data_dir / "fixtures" / "peer" / name for name in ("cert.pem", "key.pem"))
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert, key)

    def test_zero_self_signed_cert_validity_exits_1(self, member: Member) -> None:
        member.launch(f"--listen-client-urls={self.URL}", "--auto-tls", "--self-signed-cert-validity=0")
        assert member.wait_exit_status() == 1
        assert member.lines()[-1]["error"] == "--self-signed-cert-validity must be >0 (set to 0)"


class TestExit:
    def test_pid_1_exits_with_0_after_a_signal(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """S49: the kernel does not kill it by a signal that it does not handle."""
        monkeypatch.setattr(os, "getpid", lambda: 1)
        with pytest.raises(SystemExit) as raised:
            command.exit_with(ExitStatus(signal.SIGTERM))
        assert raised.value.code == 0

    def test_failure_status_becomes_process_exit_code(self) -> None:
        with pytest.raises(SystemExit) as raised:
            command.exit_with(ExitStatus(None, 1, "why"))
        assert raised.value.code == 1
