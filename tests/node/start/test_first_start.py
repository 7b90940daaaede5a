"""Validation when a cluster is bootstrapped or joined (behaviour S31-S33, S38, S39, RR-3): the error texts, and their
comparison with etcd's."""

from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

import pytest

from kvorum.base.net.resolver import ResolveFailed
from kvorum.base.net.urls import parse_urls
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node.config import ClusterState, Config
from kvorum.node.remote import remote_http
from kvorum.node.remote.remote_cluster import RemoteCluster, RemoteMember
from kvorum.node.start.first_start import (
    bootstrap_identity,
    check_bootstrap_flags,
    check_join_flags,
    check_not_bootstrapped,
    join_identity,
)
from kvorum.pb.rpc_pb2 import MemberAddRequest, MemberListRequest
from loadtest.harness.launcher import Kind, Port, Server
from tests.calls import Api
from tests.node.flags.etcd_binary import run_etcd
from tests.node.flags.parsing import config as parsed

pytestmark = pytest.mark.live

QUIET = Logger((), Level.INFO, LogFormat.JSON)


def no_address(host: str) -> str:
    raise ResolveFailed(f"lookup {host}: no such host")


def start_error(config: Config, remote: RemoteCluster | None = None) -> str:
    """The error that stops the member from bootstrapping, or from joining `remote`; empty if there is none."""
    cluster = dict(config.initial_cluster)
    try:
        if config.initial_cluster_state is ClusterState.NEW:
            check_bootstrap_flags(config.name, cluster, config.initial_advertise_peer_urls, no_address)
        else:
            check_join_flags(config.name, cluster)
        if remote is not None:
            join_identity(config.name, cluster, config.initial_cluster_token, config.max_learners, remote, no_address)
    except StartFailed as error:
        return str(error)
    return ""


def sorted_words(text: str) -> list[str]:
    """Sorts the words, since etcd lists members and URLs in random order."""
    return sorted(text.translate(str.maketrans(",[]", "   ")).split())


@pytest.mark.parametrize(
    "arguments",
    [
        ("--name=a", "--initial-cluster=b=http://localhost:2380"),
        ("--name=", "--initial-cluster=b=http://localhost:2380"),
        ("--initial-cluster=default=http://localhost:2381",),
        ("--initial-cluster=default=http://127.0.0.1:2380",),
        ("--initial-cluster=default=http://localhost:2380,b=http://localhost:2380",),
        ("--initial-cluster=default=http://localhost:1,b=http://localhost:1",),
        ("--initial-cluster=default=http://localhost:2380", "--initial-advertise-peer-urls=http://localhost:1"),
        ("--initial-cluster=default=http://localhost:2380,default=http://localhost:2381",),
        ("--initial-cluster=default=http://localhost:2381,default=http://localhost:2382",),
        (
            "--initial-cluster=default=http://127.0.0.1:2,default=http://127.0.0.1:1",
            "--initial-advertise-peer-urls=http://127.0.0.1:4,http://127.0.0.1:3",
        ),
        (
            "--initial-cluster=default=http://127.0.0.1:2",
            "--initial-advertise-peer-urls=http://127.0.0.1:2,http://127.0.0.1:3",
        ),
        ("--initial-cluster=default=unix://x:1", "--initial-advertise-peer-urls=unix://y:1"),
        ("--initial-cluster=default=http://localhost:1,b=http://localhost:1", "--initial-cluster-state=existing"),
        ("--initial-cluster=b=http://localhost:1", "--initial-cluster-state=existing"),
    ],
)
def test_invalid_initial_cluster_gives_same_error_as_etcd(arguments: tuple[str, ...], tmp_path: Path) -> None:
    # etcd listens before it checks these flags, and its default ports may be in use.
    listen = ("--listen-peer-urls=http://127.0.0.1:0", "--listen-client-urls=http://127.0.0.1:0")
    code, text = run_etcd((*listen, "--advertise-client-urls=http://a:1", *arguments), {}, tmp_path)
    assert (1, sorted_words(start_error(parsed(*arguments)))) == (code, sorted_words(text))


class TestBootstrap:
    def test_single_member_initial_cluster_is_valid(self) -> None:
        assert start_error(parsed()) == ""
        urls = "http://10.0.0.1:2380,http://10.0.0.2:2380"
        cluster = "a=http://10.0.0.2:2380,a=http://10.0.0.1:2380"
        assert (
            start_error(parsed("--name=a", f"--initial-advertise-peer-urls={urls}", f"--initial-cluster={cluster}"))
            == ""
        )

    def test_textually_equal_peer_urls_need_no_dns_lookup(self) -> None:
        """CL-3; the names of hosts need no addresses while their texts are the same."""
        cluster = "--initial-cluster=default=http://me.invalid:1,b=http://b.invalid:1"
        assert start_error(parsed(cluster, "--initial-advertise-peer-urls=http://me.invalid:1")) == ""

    def test_host_name_and_its_address_count_as_same_peer_url(self) -> None:
        cluster = {"a": parse_urls("http://a:1")}
        check_bootstrap_flags("a", cluster, parse_urls("http://10.0.0.1:1"), {"a": "10.0.0.1"}.__getitem__)

    def test_unresolvable_host_name_fails_peer_url_check(self) -> None:
        with pytest.raises(StartFailed) as raised:
            check_bootstrap_flags("a", {"a": parse_urls("http://a:1")}, parse_urls("http://10.0.0.1:1"), no_address)
        assert str(raised.value) == (
            "--initial-cluster has a=http://a:1 but missing from --initial-advertise-peer-urls=http://10.0.0.1:1 "
            '(failed to resolve "http://a:1" (lookup a: no such host))'
        )

    @pytest.mark.parametrize("client_urls", [(), ("http://c:1",)])
    def test_member_known_with_client_urls_is_already_bootstrapped(self, client_urls: tuple[str, ...]) -> None:
        """S39, CL-18: a member that is known but has never served may still bootstrap with the others."""
        identity = bootstrap_identity("a", {"a": parse_urls("http://a:1"), "b": parse_urls("http://b:1")}, "t")
        members = [RemoteMember(id_, name, urls, ("http://c:2",), False) for id_, name, urls in identity.members]
        own = next(i for i, member in enumerate(members) if member.id == identity.member_id)
        members[own] = members[own]._replace(client_urls=client_urls)
        remote = RemoteCluster(identity.cluster_id, tuple(members))
        if not client_urls:
            check_not_bootstrapped(identity, remote)
            return
        with pytest.raises(StartFailed) as raised:
            check_not_bootstrapped(identity, remote)
        assert str(raised.value) == f"member {identity.member_id:x} has already been bootstrapped"

    def test_different_cluster_at_same_urls_does_not_block_bootstrap(self) -> None:
        identity = bootstrap_identity("a", {"a": parse_urls("http://a:1"), "b": parse_urls("http://b:1")}, "t")
        remote = RemoteCluster(0xC6AB534D07E8FCC4, (RemoteMember(7, "b", ("http://b:1",), (), False),))
        assert check_not_bootstrapped(identity, remote) is None


A = RemoteMember(0xA, "first", ("http://a:1",), ("http://c:1",), False)
B = RemoteMember(0xB, "", ("http://b:1", "http://b:2"), (), False)
BOTH = "a=http://a:1,b=http://b:2,b=http://b:1"


class TestJoiner:
    def join(self, name: str, cluster: str, *members: RemoteMember) -> str:
        return start_error(
            parsed(f"--name={name}", f"--initial-cluster={cluster}", "--initial-cluster-state=existing"),
            RemoteCluster(0xC, members),
        )

    def test_joiner_finds_own_member_id_by_peer_urls(self) -> None:
        """RR-3: ids and names of the others are the cluster's."""
        cluster = {"a": parse_urls("http://a:1"), "b": parse_urls("http://b:2,http://b:1")}
        identity = join_identity("b", cluster, "any", 1, RemoteCluster(0xC, (A, B)), no_address)
        assert identity[:3] == (0xB, 0xC, False)
        assert [tuple(member) for member in identity.members] == [
            (0xA, "first", ("http://a:1",)),
            (0xB, "", ("http://b:1", "http://b:2")),
        ]

    def test_joiner_matches_peer_urls_by_resolved_address(self) -> None:
        cluster = {"a": parse_urls("http://10.0.0.1:1"), "b": parse_urls("http://10.0.0.2:1,http://b:2")}
        addresses = {"a": "10.0.0.1", "b": "10.0.0.2"}
        identity = join_identity("b", cluster, "t", 1, RemoteCluster(0xC, (A, B)), addresses.__getitem__)
        assert identity.member_id == 0xB

    def test_join_with_unequal_member_count_is_rejected(self) -> None:
        assert self.join("a", "a=http://a:1", A, B) == (
            "error validating peerURLs {ClusterID:c Members:["
            "&{ID:a RaftAttributes:{PeerURLs:[http://a:1] IsLearner:false} "
            "Attributes:{Name:first ClientURLs:[http://c:1]}} "
            "&{ID:b RaftAttributes:{PeerURLs:[http://b:1 http://b:2] IsLearner:false} "
            "Attributes:{Name: ClientURLs:[]}}] RemovedMemberIDs:[]}: member count is unequal"
        )

    @pytest.mark.parametrize(
        ("cluster", "reason"),
        [
            ("b=http://b:1,b=http://b:2", 'len(["unix://x"]) != len(["http://b:1" "http://b:2"])'),
            ("b=unix://y", '"unix://x"(resolved from "unix://x") != "unix://y"(resolved from "unix://y")'),
        ],
    )
    def test_join_is_rejected_if_existing_member_matches_no_peer_urls(self, cluster: str, reason: str) -> None:
        text = self.join("b", cluster, B._replace(peer_urls=("unix://x",)))
        assert text.startswith("error validating peerURLs {ClusterID:c Members:[")
        assert text.endswith(
            f"PeerURLs: no match found for existing member (b, [unix://x]), last resolver error ({reason})"
        )

    def test_join_is_rejected_if_two_members_resolve_to_same_address(self) -> None:
        cluster = {"a": parse_urls("http://10.0.0.1:1"), "b": parse_urls("http://b:1")}
        same = RemoteMember(0xB, "", ("http://d:1",), (), False)
        addresses = {"a": "10.0.0.1", "d": "10.0.0.1", "b": "10.0.0.2"}
        with pytest.raises(StartFailed, match="no existing member found for local name"):
            join_identity("b", cluster, "t", 1, RemoteCluster(0xC, (A, same)), addresses.__getitem__)

    def test_join_is_rejected_if_cluster_has_too_many_learners(self) -> None:
        text = self.join("b", BOTH, A._replace(is_learner=True), B._replace(is_learner=True))
        assert text == "membership: too many learner members in cluster"
        assert self.join("b", BOTH, A, B._replace(is_learner=True)) == ""


@pytest.fixture(scope="class")
def etcd_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Server, str]]:
    """An etcd cluster of one member, plus one that was added but has not started; and the latter's peer URL."""
    port = Port()
    server = Server(Kind.ETCD, tmp_path_factory.mktemp("reference"))
    try:
        server.start()
        url = f"http://127.0.0.1:{port.number}"
        with Api(server.address) as api:
            api(MemberAddRequest(peerURLs=[url]))
        yield server, url
    finally:
        server.close()
        port.release()


class TestAgainstEtcd:
    """An etcd member and a kvorum member try to join the same cluster."""

    CASES: ClassVar = {
        "count": "m1={first},default={second},c=http://127.0.0.1:1",
        "own url": "m1={first},default=http://127.0.0.1:1",
        "number of urls": "m1={first},default=http://127.0.0.1:1,default={second}",
        "urls of the other": "m1={first},m1=http://127.0.0.1:1,default={second}",
        "localhost": "m1={local},default={second}",
    }

    @pytest.mark.parametrize("case", list(CASES))
    def test_invalid_join_gives_same_error_as_etcd(
        self, etcd_cluster: tuple[Server, str], case: str, tmp_path: Path
    ) -> None:
        server, second = etcd_cluster
        first = f"http://{server.peer_address}"
        cluster = self.CASES[case].format(first=first, second=second, local=first.replace("127.0.0.1", "localhost"))
        arguments = (f"--initial-cluster={cluster}", "--initial-cluster-state=existing")
        listen = ("--listen-peer-urls=http://127.0.0.1:0", "--listen-client-urls=http://127.0.0.1:0")
        code, text = run_etcd((*listen, "--advertise-client-urls=http://a:1", *arguments), {}, tmp_path)
        config = parsed(*arguments)
        remote = remote_http.fetch_cluster([first], config.peer_tls, 10.0, QUIET, Level.WARN)
        assert remote is not None
        assert code == 1
        assert sorted_words(start_error(config, remote)) == sorted_words(text)

    def test_members_endpoint_of_etcd_is_parsed(self, etcd_cluster: tuple[Server, str]) -> None:
        server, second = etcd_cluster
        remote = remote_http.fetch_cluster(
            [f"http://{server.peer_address}"], parsed().peer_tls, 10.0, QUIET, Level.WARN
        )
        assert remote is not None
        with Api(server.address) as api:
            listed = api(MemberListRequest())
        assert remote.cluster_id == listed.header.cluster_id
        assert [(m.id, m.name, m.peer_urls, m.client_urls) for m in remote.members] == [
            (m.ID, m.name, tuple(m.peerURLs), tuple(m.clientURLs)) for m in listed.members
        ]
        cluster = {"x": parse_urls(f"http://{server.peer_address}"), "y": parse_urls(second)}
        identity = join_identity("y", cluster, "t", 1, remote, no_address)
        assert identity.member_id == next(m.id for m in remote.members if m.peer_urls == (second,))

    def test_etcd_cluster_is_reported_as_incompatible_to_join(self, etcd_cluster: tuple[Server, str]) -> None:
        server, _ = etcd_cluster
        remote = remote_http.fetch_cluster(
            [f"http://{server.peer_address}"], parsed().peer_tls, 10.0, QUIET, Level.WARN
        )
        assert remote is not None
        assert remote.incompatibility_reason == "its members do not run kvorum"
