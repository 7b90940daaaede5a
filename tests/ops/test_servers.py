"""What a service manager or a container engine relies on, in every server: signals, exit codes, logs and health."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum import Client
from kvorum.base.runtime.exit import TEMPORARY_CODE_VARIABLE
from loadtest.harness import processes
from loadtest.harness.launcher import Port, wait_until
from ops.container import check_health
from tests.node.raft.peers.certificates import Authority

pytestmark = [pytest.mark.live, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 90.0
CTL = ("-c", "from kvorum.ctl.command import main; main()")
KVORUM = ("-m", "kvorum")


class Service:
    """A command whose output goes to a socket, as under systemd."""

    def __init__(self, folder: Path, arguments: Sequence[str], **environ: str) -> None:
        self.arguments = arguments[2:]
        self._output = b""
        self._journal, stream = socket.socketpair()
        self._journal.setblocking(False)
        with stream:
            status = os.fstat(stream.fileno())
            self.process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=folder,
                env={"PYTHONPATH": str(ROOT), "JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}", **environ},
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=stream,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        with contextlib.suppress(BlockingIOError):
            while data := self._journal.recv(1 << 16):
                self._output += data
        return self._output.decode()

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.output or self.process.poll() is not None, text, TIMEOUT_S)
        assert text in self.output

    def close(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self._journal.close()


def member_command(port: int, *flags: str) -> list[str]:
    url = f"http://127.0.0.1:{port}"
    urls = (f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--listen-peer-urls=unix://p.sock")
    return [*KVORUM, *urls, *flags]


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Service, int]]:
    folder = tmp_path_factory.mktemp("member")
    files = Authority(folder, "ca").certificate("member")
    with Port() as port:
        tls = (f"--peer-cert-file={files.certificate}", f"--peer-key-file={files.key}")
        command = member_command(port.number, "--audit-log-path=/dev/stdout", "--data-dir=data", *tls)
        with contextlib.closing(Service(folder, command, ETCD_ROOT_PASSWORD="hunter2")) as service:
            service.wait_for("ready to serve client requests")
            yield service, port.number


def test_no_process_of_a_member_stops_on_sighup(member: tuple[Service, int]) -> None:
    service, port = member
    before = set(processes.tree(service.process.pid))
    os.killpg(service.process.pid, signal.SIGHUP)
    with Client(f"127.0.0.1:{port}", timeout=TIMEOUT_S) as client:
        client.put("k", "v")
    assert set(processes.tree(service.process.pid)) == before
    assert service.process.poll() is None


def test_member_logs_to_the_journal_with_priorities_and_etcds_start_lines(member: tuple[Service, int]) -> None:
    service, port = member
    with Client(f"127.0.0.1:{port}", timeout=TIMEOUT_S) as client:
        client.put("audited", "v")
    service.wait_for('"audited"')
    starts = {line[:17].partition('"time"')[0] for line in service.output.splitlines()}
    assert starts == {'<6>{"level":"info', '<4>{"level":"warn', "<6>{"}
    assert "ETCD_ROOT_PASSWORD" in service.output and "hunter2" not in service.output
    for message in ("starting local member", "enabled capabilities for version", "now serving peer/client/metrics"):
        assert f'"msg":"{message}"' in service.output


def expiry_samples(url: str) -> dict[str, float]:
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
        families = {family.name: family for family in text_string_to_metric_families(response.read().decode())}
    samples = families["kvorum_certificate_expiry_timestamp_seconds"].samples
    return {sample.labels["file"]: sample.value for sample in samples}


def test_member_and_proxy_export_certificate_expiry(member: tuple[Service, int], tmp_path: Path) -> None:
    ((file, expiry_s),) = expiry_samples(f"http://127.0.0.1:{member[1]}/metrics").items()
    assert expiry_s > Path(file).stat().st_mtime
    with Port() as port:
        flags = (f"--listen-addr=127.0.0.1:{port.number}", f"--endpoints=127.0.0.1:{member[1]}")
        command = [*KVORUM, "grpc-proxy", "start", *flags, f"--cacert={file}"]
        with contextlib.closing(Service(tmp_path, command)) as proxy:
            proxy.wait_for("started gRPC proxy")
            assert expiry_samples(f"http://127.0.0.1:{port.number}/proxy/metrics") == {file: expiry_s}


def test_health_check_of_the_image_follows_the_members_flags(member: tuple[Service, int]) -> None:
    check_health.check(member[0].arguments, {})
    with Port() as port, pytest.raises(ConnectionRefusedError):
        check_health.check(member_command(port.number)[2:], {})
    assert check_health.server_arguments(["/opt/bin/python", "/opt/bin/kvorum", "--name=a"]) == ["--name=a"]
    assert check_health.server_arguments(["python", "-m", "kvorum"]) == []
    assert check_health.server_arguments(["python", "-X", "utf8", "-m", "kvorum"]) == []
    assert check_health.server_arguments(["/run/podman-init", "--", "kvorum"]) is None
    assert check_health.server_arguments(["python", "/opt/bin/kvorumctl", "backup"]) is None
    assert (
        Path(check_health.__file__).name in (ROOT / "ops/container/Containerfile").read_text().split("HEALTHCHECK")[1]
    )


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("command", "ready"),
    [(("gateway", "start"), "ready to proxy"), (("grpc-proxy", "start", "--workers=2"), "started gRPC proxy")],
    ids=["gateway", "proxy"],
)
def test_proxies_survive_sighup_from_their_first_log_line(
    command: tuple[str, ...], ready: str, member: tuple[Service, int], tmp_path: Path
) -> None:
    with Port() as port:
        flags = (f"--listen-addr=127.0.0.1:{port.number}", f"--endpoints=127.0.0.1:{member[1]}")
        with contextlib.closing(Service(tmp_path, [*KVORUM, *command, *flags])) as service:
            service.wait_for('"msg"')

            def is_ready_despite_sighup() -> bool:
                is_ready = ready in service.output
                os.killpg(service.process.pid, signal.SIGHUP)
                return is_ready or service.process.poll() is not None

            wait_until(is_ready_despite_sighup, "readiness", TIMEOUT_S)
            check_health.check(service.arguments, {})
            service.process.terminate()
            assert service.process.wait(TIMEOUT_S) == -signal.SIGTERM
            assert "<3>" not in service.output


def test_backup_follow_survives_sighup(member: tuple[Service, int], tmp_path: Path) -> None:
    command = [*CTL, f"--endpoints=127.0.0.1:{member[1]}", "backup", "follow", "--to=backup"]
    with contextlib.closing(Service(tmp_path, command)) as service:
        service.wait_for("<6>")
        service.process.send_signal(signal.SIGHUP)
        service.process.terminate()
        assert service.process.wait(TIMEOUT_S) == 0


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (member_command(0, "--listen-client-urls=http://BUSY"), 75),
        (member_command(0, "--election-timeout=1"), 1),
        (member_command(0, "--peer-cert-file=none", "--peer-key-file=none"), 1),
        (member_command(0, "--initial-cluster=other=http://127.0.0.1:1"), 1),
        ([*KVORUM, "grpc-proxy", "start", "--listen-addr=BUSY"], 75),
        ([*KVORUM, "grpc-proxy", "start", "--cacert=none"], 1),
        ([*KVORUM, "gateway", "start", "--listen-addr=BUSY"], 75),
        ([*KVORUM, "gateway", "start", "--listen-addr=none"], 1),
        ([*CTL, "--endpoints=BUSY", "backup", "follow", "--to=backup", "--listen-metrics=BUSY"], 75),
        ([*CTL, "--endpoints=BUSY", "backup", "follow", "--to=backup", "--encryption-key-file=none"], 128),
    ],
)
def test_only_a_temporary_failure_gets_the_units_exit_code(arguments: list[str], code: int, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        command = [argument.replace("BUSY", f"127.0.0.1:{busy.getsockname()[1]}") for argument in arguments]
        with contextlib.closing(Service(tmp_path, command, **{TEMPORARY_CODE_VARIABLE: "75"})) as service:
            assert service.process.wait(TIMEOUT_S) == code, service.output
            assert not service.output.splitlines()[-1].startswith(("<4>", "<6>"))  # the reason is an error


@pytest.mark.parametrize(
    "arguments",
    [
        ("ROOT_PASSWORD=hunter2",),
        ("---password=hunter2",),
        ("--config-file=member.yaml",),
        ("--config-file=alias.yaml",),
        ("grpc-proxy", "start", "-password=hunter2"),
        ("grpc-proxy", "start", "password", "hunter2"),
        ("gateway", "start", "--listen-addr=none", "password", "hunter2"),
    ],
)
def test_value_of_an_unknown_setting_is_not_logged(arguments: tuple[str, ...], tmp_path: Path) -> None:
    (tmp_path / "member.yaml").write_text("{color: hunter2, shade=hunter2, election-timeout: 1}")
    (tmp_path / "alias.yaml").write_text("color: *hunter2")
    with contextlib.closing(Service(tmp_path, [*KVORUM, *arguments])) as service:
        assert service.process.wait(TIMEOUT_S) in (1, 2)
        assert service.output and "hunter2" not in service.output
