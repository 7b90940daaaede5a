"""A member's identity at its first and later starts (behaviour S38-S41, CL-6, CL-18, RR-2, RR-3)."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import orjson
import pytest

from kvorum.base.net.urls import Url, parse_urls
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.node.datadir import DataDirError, prepare
from kvorum.node.identity import MemberIdentity, read_identity
from kvorum.node.remote.remote_cluster import RemoteCluster, RemoteMember
from kvorum.node.start.bootstrap import (
    BOOTSTRAP_OPTIONS,
    JOIN_OPTIONS,
    RemoteLookups,
    RemoteOptions,
    load_or_create_identity,
)
from kvorum.node.start.first_start import bootstrap_identity
from tests.node.flags.parsing import config

URLS = {"a": "http://a:1", "b": "http://b:1", "c": "http://c:1"}
CLUSTER = ",".join(f"{name}={url}" for name, url in URLS.items())
BOOTSTRAPPED = bootstrap_identity("a", {name: parse_urls(url) for name, url in URLS.items()}, "etcd-cluster")
NEW = (f"--initial-cluster={CLUSTER}", "--initial-advertise-peer-urls=http://a:1")
EXISTING = (f"--initial-cluster={CLUSTER}", "--initial-cluster-state=existing")


def remote(*started: str, cluster_id: int = BOOTSTRAPPED.cluster_id, incompatible: str = "") -> RemoteCluster:
    """The cluster of a, b and c; the members `started` have served."""
    members = [
        RemoteMember(id_, name, urls, ("http://client:1",) if name in started else (), False)
        for id_, name, urls in BOOTSTRAPPED.members
    ]
    return RemoteCluster(cluster_id, tuple(members), incompatible)


class MemberUnderTest:
    """A data directory, and the cluster that the peers report: None while no peer responds."""

    def __init__(self, directory: Path) -> None:
        self.data_dir = directory
        self.remote: RemoteCluster | None = None
        self.queries: list[tuple[list[str], RemoteOptions]] = []
        self.lines: list[dict[str, str]] = []
        self._log = Logger((lambda _level, line: self.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        prepare(str(directory), "", self._log)

    def start(self, *flags: str) -> MemberIdentity:
        self.queries.clear()
        self.lines.clear()
        parsed = config("--name=a", f"--data-dir={self.data_dir}", *flags)
        return load_or_create_identity(parsed, RemoteLookups(self._query, self._resolve, self._discover), self._log)

    def start_error(self, *flags: str) -> str:
        with pytest.raises(StartFailed) as raised:
            self.start(*flags)
        return str(raised.value)

    def create_wal(self) -> None:
        (self.data_dir / "member" / "wal" / "0000000000000000-0000000000000000.wal").touch()

    @property
    def stored(self) -> MemberIdentity | None:
        return read_identity(str(self.data_dir))

    def _query(self, urls: Sequence[str], options: RemoteOptions) -> RemoteCluster | None:
        self.queries.append((list(urls), options))
        return self.remote

    def _discover(self) -> dict[str, tuple[Url, ...]]:
        return dict(config(*NEW).initial_cluster)

    def _resolve(self, host: str) -> str:
        raise AssertionError(f"{host} is resolved, and nothing needs it")


@pytest.fixture
def member(tmp_path: Path) -> MemberUnderTest:
    return MemberUnderTest(tmp_path)


class TestBootstrap:
    def test_new_member_queries_peers_then_stores_identity_from_initial_cluster(self, member: MemberUnderTest) -> None:
        assert member.start(*NEW) == BOOTSTRAPPED == member.stored
        assert member.queries == [(["http://b:1", "http://c:1"], BOOTSTRAP_OPTIONS)]

    def test_initial_cluster_can_come_from_dns_srv(self, member: MemberUnderTest) -> None:
        assert member.start("--discovery-srv=example.com", NEW[1]) == BOOTSTRAPPED
        assert member.queries == [(["http://b:1", "http://c:1"], BOOTSTRAP_OPTIONS)]

    def test_single_member_bootstraps_without_querying_peers(self, member: MemberUnderTest) -> None:
        identity = member.start()
        assert [urls for urls, _ in member.queries] == [[]]
        assert identity.members == ((identity.member_id, "a", ("http://localhost:2380",)),)

    def test_bootstrap_succeeds_if_other_members_started_first(self, member: MemberUnderTest) -> None:
        member.remote = remote("b", "c")
        assert member.start(*NEW) == BOOTSTRAPPED

    def test_member_that_lost_its_data_fails_as_already_bootstrapped(self, member: MemberUnderTest) -> None:
        """S39, CL-18."""
        member.remote = remote("a", "b", "c")
        assert member.start_error(*NEW) == f"member {BOOTSTRAPPED.member_id:x} has already been bootstrapped"
        assert member.stored is None

    def test_different_cluster_at_peer_urls_is_logged_and_bootstrap_continues(self, member: MemberUnderTest) -> None:
        member.remote = remote("b", cluster_id=1)
        assert member.start(*NEW) == member.stored == BOOTSTRAPPED
        assert [line["remote-cluster-id"] for line in member.lines] == ["1"]

    def test_different_cluster_at_one_peer_does_not_hide_already_bootstrapped(self, member: MemberUnderTest) -> None:
        responses = iter([remote(cluster_id=1), remote(cluster_id=1), remote("a")])
        member._query = lambda _urls, _options: next(responses)
        assert "has already been bootstrapped" in member.start_error(*NEW)

    def test_bootstrap_interrupted_before_wal_creation_resumes_with_stored_identity(
        self, member: MemberUnderTest
    ) -> None:
        """The flags no longer matter; the peers are queried again."""
        member.start(*NEW)
        assert member.start("--initial-cluster-state=existing", "--initial-cluster=x=http://x:1") == BOOTSTRAPPED
        assert member.queries == [(["http://b:1", "http://c:1"], BOOTSTRAP_OPTIONS)]

    def test_member_with_identity_but_deleted_wal_fails_as_already_bootstrapped(self, member: MemberUnderTest) -> None:
        member.start(*NEW)
        member.remote = remote("a", "b", "c")
        assert member.start_error(*NEW).endswith("has already been bootstrapped")


class TestJoining:
    def test_joining_member_takes_ids_from_existing_cluster(self, member: MemberUnderTest) -> None:
        member.remote = remote("b", "c", cluster_id=0xC)
        identity = member.start(*EXISTING, "--initial-cluster-token=another")
        assert identity == (BOOTSTRAPPED.member_id, 0xC, False, BOOTSTRAPPED.members)
        assert member.stored == identity
        assert member.queries == [(["http://b:1", "http://c:1"], JOIN_OPTIONS)]
        assert member.lines == []

    def test_join_fails_if_no_peer_responds(self, member: MemberUnderTest) -> None:
        """S38."""
        text = "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
        assert member.start_error(*EXISTING) == text
        assert member.stored is None

    def test_join_fails_if_member_count_differs(self, member: MemberUnderTest) -> None:
        member.remote = RemoteCluster(1, remote().members[:2])
        text = member.start_error(*EXISTING)
        assert text.startswith("error validating peerURLs {ClusterID:1 Members:[&{ID:")
        assert text.endswith(" RemovedMemberIDs:[]}: member count is unequal")
        assert member.stored is None

    def test_join_resolves_hosts_if_peer_urls_differ_textually(self, member: MemberUnderTest) -> None:
        member.remote = remote("b", "c")
        others = CLUSTER.replace("a=http://a:1", "a=http://10.0.0.9:1")
        with pytest.raises(AssertionError, match="is resolved"):  # the texts differ: perhaps the addresses do not
            member.start(f"--initial-cluster={others}", "--initial-cluster-state=existing")

    def test_join_fails_if_cluster_is_incompatible(self, member: MemberUnderTest) -> None:
        member.remote = remote("b", "c", incompatible="its members do not run kvorum")
        assert member.start_error(*EXISTING) == "incompatible with current running cluster"
        assert [(line["level"], line["reason"]) for line in member.lines] == [("warn", "its members do not run kvorum")]
        assert member.stored is None

    def test_join_of_previously_started_member_is_rejected(self, member: MemberUnderTest) -> None:
        member.remote = remote("a", "b", "c")
        assert f"kvorumctl member remove {BOOTSTRAPPED.member_id:x}" in member.start_error(*EXISTING)
        assert member.stored is None

    def test_join_interrupted_before_wal_creation_resumes_with_stored_identity(self, member: MemberUnderTest) -> None:
        member.remote = remote("b", "c")
        identity = member.start(*EXISTING)
        member.remote = None
        assert member.start(*NEW) == identity
        assert member.queries == []


class TestLaterStarts:
    def test_initial_cluster_flags_are_ignored_once_wal_exists(self, member: MemberUnderTest) -> None:
        """S40, CL-6."""
        member.start(*NEW)
        member.create_wal()
        member.remote = remote("a", "b", "c")
        for flags in ((), EXISTING, ("--initial-cluster=x=http://x:1",), ("--initial-cluster-token=t",)):
            assert member.start(*flags) == BOOTSTRAPPED
            assert member.queries == []

    def test_wal_without_identity_file_is_rejected(self, member: MemberUnderTest) -> None:
        member.create_wal()
        with pytest.raises(DataDirError, match="has no identity file but contains data"):
            member.start(*NEW)

    def test_separate_wal_dir_without_identity_file_is_rejected(self, member: MemberUnderTest, tmp_path: Path) -> None:
        member.create_wal()
        shutil.move(tmp_path / "member" / "wal", tmp_path / "w")
        with pytest.raises(DataDirError, match=r"contains data \(.*/w, .*/member/db\)"):
            member.start(f"--wal-dir={tmp_path / 'w'}")

    def test_database_without_identity_file_is_rejected(self, member: MemberUnderTest) -> None:
        (member.data_dir / "member" / "db").mkdir()
        (member.data_dir / "member" / "db" / "CURRENT").touch()
        with pytest.raises(DataDirError, match="has no identity file but contains data"):
            member.start(*NEW)

    def test_force_new_cluster_without_data_logs_warning(self, member: MemberUnderTest) -> None:
        """S41."""
        warning = "--force-new-cluster requires existing data, but this member has none"
        assert member.start("--force-new-cluster").bootstrapped
        assert [line["msg"] for line in member.lines] == [warning]
        member.create_wal()
        member.start("--force-new-cluster")
        assert member.lines == []
