"""The command behind `make cluster`: its output, exit status and files."""

import contextlib
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import errors
from loadtest.harness import processes
from loadtest.harness.cluster import RejectedError, call_json
from loadtest.harness.launcher import Kind, Port, etcd_tool, wait_until
from ops.local_cluster import ClusterError, prepare_folder
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PUT = {"key": "aw==", "value": "dg=="}
GET = {"key": "aw=="}
PROGRAMS = {Kind.KVORUM: [], Kind.ETCD: ["--program", str(etcd_tool("etcd"))]}


def address(port: int) -> str:
    return f"127.0.0.1:{port}"


class LocalClusterProcess:
    """A running command, whose output is read line by line."""

    def __init__(self, kind: Kind, folder: Path, *options: str) -> None:
        command = [sys.executable, "-m", "ops.local_cluster", "--folder", str(folder), *PROGRAMS[kind], *options]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
        )
        self.lines: list[str] = []

    def wait_for_line(self, text: str) -> str:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line)
            if text in line:
                return line
        assert self.process.stderr is not None
        raise AssertionError(f"no line with {text!r} in {self.lines}; {self.process.stderr.read()}")

    def pids(self) -> list[int]:
        """The members' process ids, as printed."""
        return [int(line.split(" pid ")[1].split()[0]) for line in self.lines if " pid " in line]

    def interrupt(self) -> int:
        """Ctrl-C; the exit status."""
        self.process.send_signal(signal.SIGINT)
        out, _ = self.process.communicate(timeout=DEADLINE_S)
        self.lines += out.splitlines()
        return self.process.returncode


@pytest.fixture
def ports() -> Iterator[list[int]]:
    """Client ports of three members; the next ones are free too."""
    taken: list[Port] = []
    found: list[int] = []
    try:
        while len(found) < 3:
            taken.append(Port())
            if len(taken) > 1 and taken[-2].number == taken[-1].number - 1 and taken[-2].number - 1 not in found:
                found.append(taken[-2].number)
        yield found
    finally:
        for port in taken:
            port.release()


@contextlib.contextmanager
def running_local_cluster(kind: Kind, folder: Path, *options: str) -> Iterator[LocalClusterProcess]:
    process = LocalClusterProcess(kind, folder, *options)
    try:
        yield process
    finally:
        if process.process.poll() is None:
            process.interrupt()
        for stream in (process.process.stdout, process.process.stderr):
            if stream is not None:
                stream.close()


@pytest.fixture(params=list(Kind), ids=lambda kind: kind.value)
def kind(request: pytest.FixtureRequest) -> Kind:
    kind: Kind = request.param
    return SUBJECT if kind is Kind.KVORUM else kind


def ports_flag(ports: list[int]) -> str:
    return f"--ports={','.join(map(str, ports))}"


@pytest.mark.rotating
def test_cluster_serves_stops_on_sigint_and_restarts_with_its_data(
    kind: Kind, tmp_path: Path, ports: list[int]
) -> None:
    folder = tmp_path / "c.kvorum"
    with running_local_cluster(kind, folder, ports_flag(ports), "--", "--heartbeat-interval=50") as cluster:
        line = cluster.wait_for_line("endpoint status")
        assert all(f"127.0.0.1:{port}" in line for port in ports)
        members = call_json(address(ports[0]), "/v3/cluster/member/list", {})["members"]
        assert sorted(member["name"] for member in members) == ["infra0", "infra1", "infra2"]
        call_json(address(ports[1]), "/v3/kv/put", PUT, 10.0)
        pids = [pid for root in cluster.pids() for pid in processes.tree(root)]
        assert "--heartbeat-interval=50" in processes.command_line(cluster.pids()[0])
        assert cluster.interrupt() == 0
        assert [line for line in cluster.lines if "stopped" in line] == [f"infra{index} stopped" for index in (2, 1, 0)]
        assert not any(map(processes.is_alive, pids))
    with running_local_cluster(kind, folder) as cluster:
        cluster.wait_for_line("endpoint status")
        assert len(cluster.pids()) == 3
        assert call_json(address(ports[2]), "/v3/kv/range", GET, 10.0)["count"] == "1"
        assert cluster.interrupt() == 0


def test_member_death_is_reported_and_other_members_keep_serving(kind: Kind, tmp_path: Path, ports: list[int]) -> None:
    with running_local_cluster(kind, tmp_path / "c.kvorum", ports_flag(ports)) as cluster:
        cluster.wait_for_line("endpoint status")
        for pid in processes.tree(cluster.pids()[2]):
            processes.send_signal(pid, signal.SIGKILL)
        assert "infra2 exited with signal SIGKILL" in cluster.wait_for_line("exited with")
        assert "--name=infra2" in cluster.wait_for_line("--name")
        wait_until(lambda: is_serving(ports[0]), "two members to serve")
        for root in cluster.pids()[:2]:
            for pid in processes.tree(root):
                processes.send_signal(pid, signal.SIGKILL)
        _, error = cluster.process.communicate(timeout=DEADLINE_S)
        assert "no member is left" in error
        assert cluster.process.returncode == 1


def is_serving(port: int) -> bool:
    try:
        call_json(address(port), "/v3/kv/put", PUT)
    except OSError:
        return False
    except RejectedError as error:
        if error.code != errors.TIMEOUT.code:  # a put that was forwarded to the killed leader is lost
            raise
        return False
    return True


@pytest.mark.parametrize("server_kind", list(Kind), ids=lambda kind: kind.value)
def test_member_startup_failure_exits_1_with_its_error(server_kind: Kind, tmp_path: Path, ports: list[int]) -> None:
    with (
        socket.create_server(("127.0.0.1", ports[0])),
        running_local_cluster(
            SUBJECT if server_kind is Kind.KVORUM else server_kind, tmp_path / "c.kvorum", f"--ports={ports[0]}"
        ) as cluster,
    ):
        out, error = cluster.process.communicate(timeout=DEADLINE_S)
        assert cluster.process.returncode == 1
        assert "infra0 exited with status 1 before it was ready" in error
        assert "address already in use" in error
        assert out == ""


@pytest.mark.full
def test_tls_cluster_requires_client_certificate(kind: Kind, tmp_path: Path, ports: list[int]) -> None:
    """The printed command works; a client without a certificate is rejected."""
    with running_local_cluster(kind, tmp_path / "c.kvorum", ports_flag(ports), "--tls") as cluster:
        line = cluster.wait_for_line("endpoint status")
        command = shlex.split(line)
        status = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert status.returncode == 0, status.stderr
        assert all(str(port) in status.stdout for port in ports)
        etcdctl = [str(etcd_tool("etcdctl")), *command[1 : command.index("endpoint")]]
        put = subprocess.run(
            [*etcdctl, "put", "k", "v"], capture_output=True, text=True, timeout=DEADLINE_S, check=False
        )
        assert (put.returncode, put.stdout) == (0, "OK\n"), put.stderr
        without_certificate = [argument for argument in etcdctl if not argument.startswith(("--cert=", "--key="))]
        rejected = subprocess.run(
            [*without_certificate, "--command-timeout=2s", "get", "k"],
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert (rejected.returncode, rejected.stdout) == (1, "")
        assert cluster.interrupt() == 0


@pytest.mark.rotating
def test_fresh_flag_removes_all_data(tmp_path: Path, ports: list[int]) -> None:
    folder = tmp_path / "c.kvorum"
    with running_local_cluster(SUBJECT, folder, f"--ports={ports[0]}") as cluster:
        cluster.wait_for_line("endpoint status")
        call_json(address(ports[0]), "/v3/kv/put", PUT)
        assert cluster.interrupt() == 0
    with running_local_cluster(SUBJECT, folder, "--fresh", f"--ports={ports[1]}") as cluster:
        cluster.wait_for_line("endpoint status")
        assert "count" not in call_json(address(ports[1]), "/v3/kv/range", GET)


def test_existing_folder_keeps_its_size_ports_and_tls_setting(tmp_path: Path) -> None:
    folder = tmp_path / "c.kvorum"
    assert prepare_folder(folder, None, None, False) == ([2379, 22379, 32379], False)
    assert prepare_folder(folder, 3, None, False) == ([2379, 22379, 32379], False)
    with pytest.raises(ClusterError, match="holds 3 members, not 5"):
        prepare_folder(folder, 5, None, False)
    with pytest.raises(ClusterError, match="has the client ports"):
        prepare_folder(folder, None, [1, 3, 5], False)
    with pytest.raises(ClusterError, match="without TLS"):
        prepare_folder(folder, None, None, False, tls=True)
    assert prepare_folder(folder, 5, None, True, tls=True) == ([2379, 22379, 32379, 42379, 52379], True)
    assert prepare_folder(folder, None, None, False) == ([2379, 22379, 32379, 42379, 52379], True)
    shutil.rmtree(folder)
    assert prepare_folder(folder, 1, [7000], False) == ([7000], False)


def test_non_cluster_folder_is_never_removed(tmp_path: Path) -> None:
    (tmp_path / "precious").touch()
    for fresh in (False, True):
        with pytest.raises(ClusterError, match="is not empty and was not created by this command"):
            prepare_folder(tmp_path, None, None, fresh)
    assert (tmp_path / "precious").exists()


def test_size_must_match_number_of_ports(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="3 members, but 2 ports"):
        prepare_folder(tmp_path / "c", 3, [1, 3], False)


@pytest.mark.parametrize("flag", ["--size=0", "--size=6", "--size=x", "--ports=1,2", "--ports=0", "--ports=65535"])
def test_invalid_size_or_ports_exit_2(flag: str, tmp_path: Path) -> None:
    with running_local_cluster(SUBJECT, tmp_path / "c", flag) as cluster:
        _, error = cluster.process.communicate(timeout=DEADLINE_S)
        assert cluster.process.returncode == 2
        assert f"argument {flag.partition('=')[0]}" in error
        assert not (tmp_path / "c").exists()
