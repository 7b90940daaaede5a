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

from kvorum import AuthError, Client, EtcdError, errors
from kvorum.base.wire.tls import client_context
from kvorum.client.values import Member
from kvorum.node.identity import MemberIdentity
from loadtest.harness import processes
from loadtest.harness.launcher import Port, wait_until
from ops.kubernetes.start_member import Pods, choose_initial_cluster, login_of, promote_when_ready
from tests.node.raft.peers.certificates import Authority
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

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

    def terminate(self) -> int:
        assert self._process is not None
        self._process.terminate()
        return self._process.wait(TIMEOUT_S)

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
    with Client([first.address, second.address], timeout=DEADLINE_S) as client:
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
    with Client(late.address, timeout=DEADLINE_S) as client:
        item = client.get("k", serializable=True)
        assert item is not None
        assert item.text == "v"


def test_pod_without_bootstrap_permission_waits_for_peers(pods: list[Pod]) -> None:
    """The pod has lost its data while all others are down."""
    pods[0].start(may_bootstrap=False)
    wait_until(lambda: "is waiting for peers" in pods[0].log_path.read_text(), "the log line", TIMEOUT_S)
    assert not pods[0].data.exists()
    assert pods[0].terminate() == 0  # by its own handler, which PID 1 needs


@pytest.mark.full
@pytest.mark.parametrize("was_added_as_voter", [False, True])
def test_cluster_grows_from_one_member(was_added_as_voter: bool, tmp_path: Path) -> None:
    with Port() as client_port, Port() as peer_port, contextlib.ExitStack() as stack:
        first, *others = (Pod(tmp_path, n, (client_port.number, peer_port.number), "--size=1") for n in range(3))
        for pod in (first, *others):
            stack.callback(pod.kill)
        first.start(may_bootstrap=True)
        wait_until(first.is_serving, "the first pod", TIMEOUT_S)
        client = stack.enter_context(Client(first.address, timeout=DEADLINE_S))
        if was_added_as_voter:  # by an earlier release's script, which then waited for a quorum
            client.add_member(f"http://127.0.0.11:{peer_port.number}")
        for pod in others:
            pod.start(may_bootstrap=False)
        for pod in others:
            wait_until(pod.is_serving, "a new pod", TIMEOUT_S)
        assert [member.learner for member in client.members()] == [False] * 3
        client.put("k", "v")
        first.kill()
        shutil.rmtree(first.data)
        first.start(may_bootstrap=False)  # although its --size is 1, it must not begin a second cluster
        wait_until(first.is_serving, "the first pod without its data", TIMEOUT_S)
        with Client(first.address, timeout=DEADLINE_S) as new_client:
            assert new_client.get("k") is not None


@pytest.mark.full
def test_first_pod_without_its_data_does_not_bootstrap_beside_a_pod_without_a_quorum(tmp_path: Path) -> None:
    with Port() as client_port, Port() as peer_port, contextlib.ExitStack() as stack:
        first, second = (Pod(tmp_path, n, (client_port.number, peer_port.number), "--size=1") for n in range(2))
        for pod in (first, second):
            stack.callback(pod.kill)
            pod.start(may_bootstrap=False)
            wait_until(pod.is_serving, "a pod", TIMEOUT_S)
        for pod in (first, second):
            pod.kill()
            pod.log_path.write_text("")
        shutil.rmtree(first.data)
        second.start(may_bootstrap=False)
        wait_until(lambda: "is starting a new election" in second.log_path.read_text(), "an election", TIMEOUT_S)
        first.start(may_bootstrap=False)
        wait_until(first.log_path.read_text, "the pod's decision", TIMEOUT_S)
        assert "is waiting for peers" in first.log_path.read_text()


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


URLS = {f"kvorum-{number}": f"http://{number}:1" for number in range(3)}
SECOND_POD = Pods("kvorum-1", URLS, URLS)


class SingleMemberCluster(contextlib.nullcontext[Any]):
    """A client of kvorum-0, which has no quorum while a second voter has not started."""

    def __init__(self) -> None:
        super().__init__(self)
        self.listed = [Member(1, "kvorum-0", (URLS["kvorum-0"],), ("http://0:2",), False)]
        self.early_promotions = 2

    def members(self, timeout: float = 0) -> list[Member]:
        if any(not (member.learner or member.client_urls) for member in self.listed):
            raise EtcdError("etcdserver: request timed out")
        return self.listed

    def add_member(self, url: str, learner: bool = False) -> None:
        self.listed.append(Member(2, "", (url,), (), learner))

    def promote_member(self, member_id: int) -> None:
        if self.early_promotions:
            self.early_promotions -= 1
            raise EtcdError("etcdserver: can only promote a learner member which is in sync with leader")
        self.listed[member_id - 1] = self.listed[member_id - 1]._replace(learner=False)


def never_sleep(_seconds: float) -> None:
    pytest.fail("the pod waits")


def test_second_pod_joins_as_a_learner_and_is_promoted_once_it_has_caught_up() -> None:
    cluster: Any = SingleMemberCluster()
    start = choose_initial_cluster(SECOND_POD, False, lambda _urls: cluster, never_sleep)
    assert start == ("existing", "kvorum-0=http://0:1,kvorum-1=http://1:1")
    assert cluster.listed[1].learner

    def publish(_seconds: float) -> None:
        cluster.listed[1] = cluster.listed[1]._replace(client_urls=("http://1:2",))

    identity = MemberIdentity(2, 9, False, ())
    promote_when_ready(SECOND_POD, lambda: identity, lambda _urls: cluster, publish, lambda _url: cluster.listed)
    assert not cluster.listed[1].learner


class ClusterWithALearner(SingleMemberCluster):
    """Its learner is never promoted, and it accepts no second one."""

    def __init__(self, voters: int) -> None:
        super().__init__()
        self.listed = [Member(10 + n, "", (f"http://other-{n}:1",), ("http://c:2",), n == 0) for n in range(voters + 1)]

    def members(self, timeout: float = 0) -> list[Member]:
        return self.listed

    def add_member(self, url: str, learner: bool = False) -> None:
        if learner:
            raise EtcdError(errors.TOO_MANY_LEARNERS.message)
        super().add_member(url)


def test_pod_joins_as_a_voter_if_another_learner_is_never_promoted() -> None:
    cluster: Any = ClusterWithALearner(voters=2)
    sleeps: list[float] = []
    assert choose_initial_cluster(SECOND_POD, False, lambda _urls: cluster, sleeps.append).state == "existing"
    assert sleeps and cluster.listed[-1] == Member(2, "", (URLS["kvorum-1"],), (), False)


def test_pod_does_not_risk_the_quorum_of_a_single_voter_that_has_a_learner() -> None:
    cluster: Any = ClusterWithALearner(voters=1)
    with pytest.raises(EtcdError, match="too many learner"):
        choose_initial_cluster(SECOND_POD, False, lambda _urls: cluster, lambda _seconds: None)
    assert len(cluster.listed) == 2


def test_first_pod_does_not_bootstrap_while_a_later_pod_responds_on_its_peer_port() -> None:
    pods = Pods("kvorum-0", {"kvorum-0": URLS["kvorum-0"]}, URLS, [URLS["kvorum-1"]])
    listed = [Member(number + 1, "name", (f"http://{number}:1",), ("http://c:2",), False) for number in range(2)]
    connect: Any = lambda _urls: FailingClient(["context deadline exceeded"])  # noqa: E731
    with pytest.raises(pytest.fail.Exception, match="the pod waits"):
        choose_initial_cluster(pods, True, connect, never_sleep, lambda _url: listed)
    assert choose_initial_cluster(pods, True, connect, never_sleep).state == "new"


def test_pod_joins_a_cluster_that_has_no_quorum_without_it() -> None:
    cluster: Any = SingleMemberCluster()
    cluster.add_member(URLS["kvorum-1"])
    start = choose_initial_cluster(SECOND_POD, True, lambda _urls: cluster, never_sleep, lambda _url: cluster.listed)
    assert start.state == "existing"


def test_pod_that_lost_its_data_does_not_rejoin_under_its_old_id() -> None:
    listed = [Member(number + 1, "name", (f"http://{number}:1",), ("http://c:2",), False) for number in range(2)]
    connect: Any = lambda _urls: FailingClient(["etcdserver: no leader"])  # noqa: E731
    with pytest.raises(pytest.fail.Exception, match="the pod waits"):
        choose_initial_cluster(SECOND_POD, False, connect, never_sleep, lambda _url: listed)


def test_pod_without_a_login_exits_to_be_restarted_with_one(capsys: pytest.CaptureFixture[str]) -> None:
    class Unauthenticated(FailingClient):
        def members(self, timeout: float) -> None:
            raise AuthError("etcdserver: user name is empty")

    connect: Any = lambda _urls: Unauthenticated([])  # noqa: E731
    sleeps = [None] * 100  # a pod that waits for ever runs out of them
    with pytest.raises(AuthError):
        choose_initial_cluster(SECOND_POD, True, connect, lambda _seconds: sleeps.pop())
    assert "Secret kvorum-root" in capsys.readouterr().err


def test_login_comes_from_the_secret_or_from_the_earlier_variables() -> None:
    secret = {"KVORUMCTL_USER": "root:a:b"}
    assert login_of({}) == (None, None)
    assert login_of(secret) == ("root", "a:b")
    assert login_of({**secret, "KVORUM_USER": "admin", "KVORUM_PASSWORD": "c"}) == ("admin", "c")
