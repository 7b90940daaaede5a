"""The pods' start script, with real members on loopback addresses: bootstrap, late join and replacement."""

import contextlib
import http.client
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvorum import Client, EtcdError
from kvorum.wire.tls import client_context
from loadtest.harness import processes
from loadtest.harness.launcher import Port, wait_until
from ops.kubernetes.start_member import Pods, choose_initial_cluster
from tests.node.raft.peers.certificates import Authority

ROOT = Path(__file__).parents[2]
START = ROOT / "ops" / "kubernetes" / "start_member.py"
TIMEOUT_S = 90.0


class Pod:
    """One of three; its address is 127.0.0.10 and up."""

    def __init__(self, folder: Path, number: int, ports: tuple[int, int], *options: str) -> None:
        scheme = "https" if "--tls" in options else "http"
        self.data = folder / f"data-{number}"
        self.log_path = folder / f"{number}.log"
        self.address = f"127.0.0.{10 + number}:{ports[0]}"
        self._command = [
            *(sys.executable, str(START), f"--pod=kvorum-{number}", "--size=3", "--host=127.0.0.1{number}"),
            *(f"--data-dir={self.data}", f"--client-port={ports[0]}", f"--peer-port={ports[1]}"),
            *options,
        ]
        self._flags = [
            f"--listen-client-urls={scheme}://{self.address}",
            f"--listen-peer-urls={scheme}://127.0.0.{10 + number}:{ports[1]}",
        ]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *, may_bootstrap: bool) -> None:
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._command, *(["--founds"] if may_bootstrap else []), "--", *self._flags],
                env={"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin"},
                stdin=subprocess.DEVNULL,
                stderr=log,
            )

    def is_serving(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self.log_path.read_text()[-3000:]
        with Client(self.address, timeout=2.0) as client:
            try:
                client.get("k")
            except EtcdError:
                return False
            return True

    def kill(self) -> None:
        if self._process is not None:
            for pid in processes.tree(self._process.pid):
                with contextlib.suppress(ProcessLookupError):
                    processes.send_signal(pid, 9)
            self._process.wait()
            self._process = None


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[list[Pod]]:
    ports = (Port(), Port())
    created = [Pod(tmp_path, number, (ports[0].number, ports[1].number)) for number in range(3)]
    yield created
    for pod in created:
        pod.kill()
    for port in ports:
        port.release()


@pytest.mark.full
def test_pods_bootstrap_join_late_and_rejoin_after_data_loss(pods: list[Pod]) -> None:
    first, second, late = pods
    for pod in (first, second):
        pod.start(may_bootstrap=True)
    for pod in (first, second):
        wait_until(pod.is_serving, "two of three pods", TIMEOUT_S)
    late.start(may_bootstrap=True)  # the others serve already
    wait_until(late.is_serving, "the late pod", TIMEOUT_S)
    with Client([first.address, second.address], timeout=30.0) as client:
        client.put("k", "v")
        before = {member.name: member.id for member in client.members()}
        assert sorted(before) == ["kvorum-0", "kvorum-1", "kvorum-2"]
        late.kill()
        shutil.rmtree(late.data)
        late.start(may_bootstrap=False)
        wait_until(late.is_serving, "the pod that lost its data", TIMEOUT_S)
        after = {member.name: member.id for member in client.members()}
    assert sorted(after) == sorted(before)
    assert after["kvorum-2"] != before["kvorum-2"]
    with Client(late.address, timeout=30.0) as client:
        item = client.get("k", serializable=True)
        assert item is not None
        assert item.text == "v"


def test_pod_without_bootstrap_permission_waits_for_peers(pods: list[Pod]) -> None:
    """The pod has lost its data while all others are down."""
    pods[0].start(may_bootstrap=False)
    wait_until(lambda: "is waiting for peers" in pods[0].log_path.read_text(), "the log line", TIMEOUT_S)
    assert not pods[0].data.exists()


def test_each_port_accepts_only_certificates_of_its_own_ca(tmp_path: Path) -> None:
    clients, peers = tmp_path / "clients", tmp_path / "peers"
    for folder in (clients, peers):
        folder.mkdir()
        ca = Authority(folder, folder.name)
        files = ca.certificate("member", ["127.0.0.10", "127.0.0.1"])
        for file, name in ((ca.file, "ca.crt"), (files.certificate, "tls.crt"), (files.key, "tls.key")):
            file.rename(folder / name)

    def accepts(port: Port, folder: Path) -> bool:
        context = client_context(
            certificate=folder / "tls.crt", key=folder / "tls.key", verify=False, alpn=["http/1.1"]
        )
        connection = http.client.HTTPSConnection("127.0.0.10", port.number, context=context, timeout=TIMEOUT_S)
        with contextlib.closing(connection), contextlib.suppress(OSError):
            connection.request("GET", "/version")
            return connection.getresponse().status == 200
        return False

    with Port() as client_port, Port() as peer_port:
        options = ("--size=1", "--tls", str(clients), "--peer-tls", str(peers))
        pod = Pod(tmp_path, 0, (client_port.number, peer_port.number), *options)
        pod.start(may_bootstrap=True)
        try:
            wait_until(lambda: accepts(client_port, clients) and accepts(peer_port, peers), "both ports", TIMEOUT_S)
            assert not accepts(peer_port, clients)
            assert not accepts(client_port, peers)
        finally:
            pod.kill()


class FailingClient:
    """A client whose member list calls fail with these errors."""

    def __init__(self, texts: list[str]) -> None:
        self._texts = texts

    def __enter__(self) -> "FailingClient":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def members(self, timeout: float) -> None:
        raise EtcdError(self._texts.pop(0))


def test_pod_does_not_bootstrap_while_any_member_responds() -> None:
    urls = {f"kvorum-{number}": f"http://{number}:1" for number in range(3)}
    pods = Pods("kvorum-0", urls, urls)
    texts = ["etcdserver: no leader", "etcdserver: user name is empty", "connection refused"]
    connect: Any = lambda _urls: FailingClient(texts)  # noqa: E731

    def pause(_seconds: float) -> None:
        if not texts:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        choose_initial_cluster(pods, True, connect, pause)
    texts.append("connection refused")
    assert choose_initial_cluster(pods, True, connect, pause).state == "new"
