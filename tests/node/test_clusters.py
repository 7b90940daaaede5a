"""Clusters of real members: bootstrapped, joined, partly restarted, shrunk, and forced down to one member (behaviour
S39-S41, S50-S53, M17, M18, CL-2, CL-3, CL-6, CL-16, CL-18, RR-2, RR-3, RR-5)."""

import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from kvorum.base.net.self_signed import write_certificate
from loadtest.harness.cluster import Cluster, RejectedError, call_json, running_cluster, status
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.servers import FAST_ELECTIONS
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

REMOVED = "the member has been permanently removed from the cluster"


def put(server: Server, value: str) -> None:
    call_json(server.address, "/v3/kv/put", {"key": "aw==", "value": value}, DEADLINE_S)


def get_values(server: Server) -> list[str]:
    """The value of the key that `put` writes, by a linearizable read."""
    reply = call_json(server.address, "/v3/kv/range", {"key": "aw=="}, DEADLINE_S)
    return [kv["value"] for kv in reply.get("kvs", ())]


def members(server: Server) -> dict[str, int]:
    """The names and ids of the members as that one lists them."""
    listed = call_json(server.address, "/v3/cluster/member/list", {}, DEADLINE_S)["members"]
    return {member.get("name", ""): int(member["ID"]) for member in listed}


def change_members(server: Server, path: str, request: Mapping[str, Any]) -> None:
    """Retries a membership change until the cluster is healthy: connections must have been up for 5 s (M13)."""

    def done() -> bool:
        try:
            call_json(server.address, f"/v3/cluster/member/{path}", request, DEADLINE_S)
        except RejectedError as error:
            assert str(error) == "etcdserver: unhealthy cluster"
            return False
        return True

    wait_until(done, f"member {path}")


def last_lines(server: Server, count: int) -> list[dict[str, Any]]:
    return server.log_records()[-count:]


def startup_error(server: Server) -> str:
    """Starts a member that must fail; returns the error from the last line of its log."""
    server.launch()
    assert server.wait_exited(DEADLINE_S) == 1
    (line,) = last_lines(server, 1)
    assert line["msg"] == "discovery failed"
    return str(line["error"])


def wait_removed_exit(server: Server) -> None:
    """Waits until a removed member has exited by itself (M18, S53)."""
    assert server.wait_exited(DEADLINE_S) == 0
    lines_by_message = {line["msg"]: line for line in last_lines(server, 20)}
    assert lines_by_message["server error"]["error"] == REMOVED
    assert "data-dir used by this member must be removed" in lines_by_message


@pytest.fixture(scope="class")
def cluster() -> Iterator[Cluster]:
    with running_cluster(Kind.KVORUM) as running:
        yield running


class TestThreeMembers:
    """The life of one cluster: each test goes on where the one before it ended."""

    def test_bootstrapped_members_agree_on_ids_and_replicate_writes(self, cluster: Cluster) -> None:
        """CL-3, M28."""
        cluster.wait_for_leader()
        known = [members(member) for member in cluster.members]
        assert known == [{member.name: status(member).member_id for member in cluster.members}] * 3
        put(cluster.members[0], "MQ==")
        assert [get_values(member) for member in cluster.members] == [["MQ=="]] * 3

    def test_restarted_member_catches_up_and_ignores_initial_cluster_flags(self, cluster: Cluster) -> None:
        """CL-2; CL-6, S40: what the flags say of the cluster does not count any more."""
        member = cluster.members[0]
        member.stop()
        put(cluster.members[1], "Mg==")
        initial_cluster = member.flags["initial-cluster"]
        member.flags |= {"initial-cluster": "x=http://127.0.0.1:1", "initial-cluster-state": "existing"}
        member.start()
        member.flags |= {"initial-cluster": initial_cluster, "initial-cluster-state": "new"}
        assert get_values(member) == ["Mg=="]

    def test_stopping_leader_transfers_leadership(self, cluster: Cluster) -> None:
        """S50."""
        leader = cluster.wait_for_leader()
        leader.stop()
        new_leader = cluster.wait_for_leader(lambda member: member is not leader)
        put(new_leader, "Mw==")
        assert "leadership transfer starting" in leader.log_path.read_text()
        leader.start()
        assert get_values(leader) == ["Mw=="]

    def test_member_with_rolled_back_data_dir_exits_without_affecting_cluster(
        self, cluster: Cluster, tmp_path: Path
    ) -> None:
        """It has lost entries that it acknowledged, so it must not vote. With its current data it rejoins."""
        leader = cluster.wait_for_leader()
        member = next(member for member in cluster.members if member is not leader)
        member.stop()
        shutil.copytree(member.data_dir, tmp_path / "earlier")
        member.start()
        for _ in range(10):
            put(member, "Mw==")
        member.stop()
        member.data_dir.rename(tmp_path / "own")
        (tmp_path / "earlier").rename(member.data_dir)
        member.launch()
        assert member.wait_exited(DEADLINE_S) == 1
        (line,) = last_lines(member, 1)
        assert "its WAL lacks entries that it has acknowledged" in line["error"]
        assert "kvorumctl member remove" in line["error"]
        put(leader, "Mw==")
        member.wipe()
        (tmp_path / "own").rename(member.data_dir)
        member.start()
        assert get_values(member) == ["Mw=="]

    def test_wiped_member_fails_as_already_bootstrapped(self, cluster: Cluster) -> None:
        """S39, CL-18."""
        member = next(member for member in cluster.members if member is not cluster.wait_for_leader())
        member_id = status(member).member_id
        member.kill()
        member.wipe()
        assert startup_error(member) == f"member {member_id:x} has already been bootstrapped"

    def test_join_with_wrong_initial_cluster_fails(self, cluster: Cluster) -> None:
        """S38, RR-3."""
        member = next(member for member in cluster.members if not member.running)
        initial_cluster = member.flags["initial-cluster"]
        member.flags["initial-cluster-state"] = "existing"
        member.flags["initial-cluster"] = f"{initial_cluster},x=http://127.0.0.1:1"
        assert startup_error(member).endswith("member count is unequal")
        member.flags["initial-cluster"] = initial_cluster.replace(member.peer_address, "127.0.0.1:1")
        assert "PeerURLs: no match found for existing member" in startup_error(member)
        member.flags["initial-cluster"] = initial_cluster

    def test_replaced_member_gets_new_id_and_all_data(self, cluster: Cluster) -> None:
        """RR-2, CL-16, CL-18: under an id of its own, with everything that the cluster has."""
        member = next(member for member in cluster.members if not member.running)
        before = members(cluster.wait_for_leader())
        cluster.replace(member)
        assert get_values(member) == ["Mw=="]
        leader = cluster.wait_for_leader()
        assert get_values(leader) == ["Mw=="]  # linearizable, so it has applied the new member's name too
        after = members(leader)
        assert after.keys() == before.keys()
        assert {name for name in after if after[name] != before[name]} == {member.name}

    def test_removed_member_exits_and_cannot_restart(self, cluster: Cluster) -> None:
        """M17, M18, S53, RR-5."""
        leader = cluster.wait_for_leader()
        member = next(member for member in cluster.members if member is not leader)
        change_members(leader, "remove", {"ID": str(status(member).member_id)})
        wait_removed_exit(member)
        member.launch()
        wait_removed_exit(member)
        assert len(members(leader)) == 2

    def test_force_new_cluster_keeps_data_and_removes_other_members(self, cluster: Cluster) -> None:
        """S41: the data stays, and the other member exits when it learns of its removal."""
        first, second = cluster.running
        cluster.stop()
        first.flags["force-new-cluster"] = "true"
        first.start()
        del first.flags["force-new-cluster"]
        assert list(members(first)) == [first.name]
        assert get_values(first) == ["Mw=="]
        put(first, "NA==")
        second.launch()
        wait_removed_exit(second)
        first.stop()
        first.start()
        assert (list(members(first)), get_values(first)) == ([first.name], ["NA=="])


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    directory = tmp_path_factory.mktemp("tls")
    cert, key = str(directory / "cert.pem"), str(directory / "key.pem")
    write_certificate(cert, key, ["127.0.0.1"], 1)
    return cert, key


@pytest.mark.parametrize("is_auto", [True, False])
@pytest.mark.timed
def test_cluster_works_with_peer_tls_and_peer_auto_tls(
    certificate: tuple[str, str], tmp_path: Path, is_auto: bool
) -> None:
    """With self-signed certificates, which cannot be verified, or with certificates from a CA.

    The wiped member learns that it has been bootstrapped only if its peer responds within the dial timeout.
    """
    cert, key = certificate
    files = {
        "peer-cert-file": cert,
        "peer-key-file": key,
        "peer-trusted-ca-file": cert,
        "peer-client-cert-auth": "true",
    }
    own = {"peer-auto-tls": "true"}
    cluster = Cluster(Kind.KVORUM, tmp_path, 2, FAST_ELECTIONS | (own if is_auto else files))
    for member in cluster.members:
        initial_cluster = member.flags["initial-cluster"].replace("http:", "https:")
        url = f"https://{member.peer_address}"
        member.flags |= {
            "listen-peer-urls": url,
            "initial-advertise-peer-urls": url,
            "initial-cluster": initial_cluster,
        }
    try:
        cluster.start()
        put(cluster.members[0], "MQ==")
        assert get_values(cluster.members[1]) == ["MQ=="]
        member = cluster.members[0]
        member_id = status(member).member_id
        member.kill()
        member.wipe()
        assert startup_error(member) == f"member {member_id:x} has already been bootstrapped"
    finally:
        cluster.close()


def test_removing_leader_of_two_leaves_working_single_member() -> None:
    """M18, M19."""
    with running_cluster(Kind.KVORUM, 2) as two:
        leader = two.wait_for_leader()
        other = next(member for member in two.members if member is not leader)
        change_members(leader, "remove", {"ID": str(status(leader).member_id)})
        wait_removed_exit(leader)
        put(other, "MQ==")
        other.kill()
        other.start()
        assert (list(members(other)), get_values(other)) == ([other.name], ["MQ=="])
