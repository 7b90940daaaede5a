"""etcdctl's member, endpoint and leader commands give the same output with three kvorum members as with three of etcd.

Ids, and with them the order of members, depend on the ports: ids and addresses are replaced by the members' names, and
lines are compared in sorted order.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest

from kvorum import errors
from kvorum.pb.rpc_pb2 import MemberListRequest, MemberRemoveRequest, StatusRequest
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import wait_until
from tests.calls import Api
from tests.clients.etcdctl import CommandResult, normalize, run
from tests.member_changes import wait_for_previous_change
from tests.servers import start_etcd_cluster, start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

ADDED_PEER_URLS = "http://127.0.0.1:1,http://127.0.0.1:2"


class ClusterUnderTest:
    """One of the two clusters; its member m1 leads whenever a test begins."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.server = cluster.members[0]
        self._apis = {member.name: Api(member.address) for member in cluster.members}
        self._names: dict[int, str] = {}
        self._added = 0
        self.refresh_member_names()

    def close(self) -> None:
        for api in self._apis.values():
            api.close()

    def api(self, name: str = "m1") -> Api:
        return self._apis[name]

    def refresh_member_names(self) -> None:
        """Members without a name are the one that a test has added."""
        for member in self.api()(MemberListRequest(linearizable=True)).members:
            self._names[member.ID] = member.name or "added"
            if not member.name:
                self._added = member.ID

    def member_id_hex(self, name: str) -> str:
        initial_members = {known: member for member, known in self._names.items() if known != "added"}
        return f"{initial_members.get(name, self._added):x}"

    def reset(self) -> None:
        """Removes added members and makes m1 the leader."""
        for member in self.api()(MemberListRequest(linearizable=True)).members:
            if not member.name:
                wait_for_previous_change(self.server)
                self.api()(MemberRemoveRequest(ID=member.ID))
        if self.api()(StatusRequest()).leader != int(self.member_id_hex("m1"), 16):
            self.cluster.move_leader(self.server)
        wait_until(lambda: self.cluster.wait_for_leader() is self.server, "m1 to lead")

    def run_etcdctl(self, line: str) -> CommandResult:
        """Runs the line against m1, and retries while the cluster reports itself unhealthy. `{m1}` stands for a
        member's id.
        """
        if line.endswith(" {m2}"):  # etcd rejects a promotion of, or ignores a transfer to, a member that lags
            for _ in range(2):  # the second read follows that member's acknowledgement
                wait_for_previous_change(self.cluster.member("m2"))
        line = re.sub(r"\{(\w+)\}", lambda found: self.member_id_hex(found[1]), line)
        results: list[CommandResult] = []

        def attempt() -> bool:
            results.append(run(self.server, *line.split()))
            return errors.UNHEALTHY.message not in results[-1].error

        wait_for_previous_change(self.server)
        wait_until(attempt, f"the cluster to be healthy for {line}", DEADLINE_S)
        self.refresh_member_names()
        if line.startswith("put"):  # the next command may hash each member's local state
            for api in self._apis.values():
                api(MemberListRequest(linearizable=True))
        return results[-1]

    def normalize_lines(self, text: str) -> list[str]:
        """The sorted output lines, without cluster-specific values."""
        if text.startswith(("{", "[")):
            text = json.dumps(self._canonical(json.loads(text)), indent=1)
        for member in self.cluster.members:
            text = text.replace(member.address, f"CLIENT-{member.name}").replace(
                member.peer_address, f"PEER-{member.name}"
            )
        for member_id, name in self._names.items():
            text = re.sub(rf"\b({member_id:x}|{member_id})\b", f"ID-{name}", text)
        text = normalize(text, self.server)
        text = re.sub(r"(?<![\d.])\d+\.\d+\.\d+(?![\d.])", "#version", text)
        text = re.sub(r'(?<=INITIAL_CLUSTER=")[^"]*', lambda found: ",".join(sorted(found[0].split(","))), text)
        text = re.sub(r"\b[\d.]+ [kM]B\b", "#size", text)
        text = re.sub(
            r"(true|false) \| (true|false) \| \d+ \| \d+ \| \d+ \|", r"\1 | \2 | #term | #index | #index |", text
        )
        text = re.sub(r"(true|false), (true|false), \d+, \d+, \d+,", r"\1, \2, #term, #index, #index,", text)
        return sorted(re.sub(" +", " ", line) for line in text.splitlines() if not line.startswith("+"))

    def _canonical(self, value: Any) -> Any:
        """Sorts lists by the member names in their items, and drops time-dependent values."""
        if isinstance(value, list):
            return sorted(map(self._canonical, value), key=lambda item: json.dumps(self._with_member_names(item)))
        if isinstance(value, Mapping):
            volatile_keys = {
                "raft_term",
                "raftTerm",
                "raftIndex",
                "raftAppliedIndex",
                "dbSize",
                "dbSizeInUse",
                "version",
                "took",
            }
            volatile_keys |= {
                "storageVersion",
                "dbSizeQuota",
                "downgradeInfo",
                "cluster_id",
                "Took",
            }  # etcd 3.5.1 lacks them (X30)
            return {key: self._canonical(item) for key, item in value.items() if key not in volatile_keys}
        return value

    def _with_member_names(self, item: Any) -> Any:
        return json.loads(re.sub(r"\d{12,}", lambda found: f'"{self._names.get(int(found[0]))}"', json.dumps(item)))


class ClusterPair(NamedTuple):
    kvorum: ClusterUnderTest
    etcd: ClusterUnderTest


@pytest.fixture(scope="module")
def clusters() -> Iterator[ClusterPair]:
    with ExitStack() as stack:
        sides = []
        for start in (start_kvorum_cluster, start_etcd_cluster):
            side = ClusterUnderTest(stack.enter_context(start(3)))
            stack.callback(side.close)
            sides.append(side)
        yield ClusterPair(*sides)


@pytest.fixture
def pair(clusters: ClusterPair) -> ClusterPair:
    for side in clusters:
        side.reset()
    return clusters


SCENARIOS = {
    "list": [f"member list -w {form}" for form in ("simple", "table", "json", "fields")] + ["member list"],
    "status": [f"endpoint status --cluster -w {form}" for form in ("simple", "table", "json")],
    "health": [f"endpoint health --cluster -w {form}" for form in ("simple", "table", "json")],
    "hashkv": ["put a 1", "endpoint hashkv --cluster", "endpoint hashkv --cluster -w table"],
    "learner": [
        f"member add m4 --learner --peer-urls={ADDED_PEER_URLS}",
        "member list -w table",
        "member list -w fields",
        "member list -w json",
        "member add m5 --learner --peer-urls=http://127.0.0.1:2",
        "member add m5 --learner --peer-urls=http://127.0.0.1:5",
        "member promote {added}",
        "member promote {m2}",
        "move-leader {added}",
        "member remove {added}",
        "member remove {added}",
        "member list",
    ],
    "add": [
        "member add m4 --peer-urls=http://127.0.0.1:3",
        "member list",
        "member remove {added} -w json",
        "member add m4 --peer-urls=127.0.0.1:3",
        "member add m4",
        "member add",
        "member remove",
        "member remove x",
        "member remove 7",
    ],
    "update": [
        "member update 7 --peer-urls=http://127.0.0.1:4",
        "member update {m3}",
        "member add m4 --learner --peer-urls=http://127.0.0.1:4",
        "member update {m3} --peer-urls=http://127.0.0.1:4",
    ],
    "move-leader": [
        "move-leader 7",
        "move-leader {m1}",
        "move-leader {m2}",
        "move-leader {m1}",
        "move-leader",
        "move-leader x",
    ],
}


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.full
def test_scenario_output_matches_etcd(pair: ClusterPair, name: str) -> None:
    for line in SCENARIOS[name]:
        ours, theirs = (side.run_etcdctl(line) for side in pair)
        ours_out, theirs_out = (side.normalize_lines(said.out) for side, said in zip(pair, (ours, theirs), strict=True))
        assert ours_out == theirs_out, line
        assert (ours.status, pair.kvorum.normalize_lines(ours.error)) == (
            theirs.status,
            pair.etcd.normalize_lines(theirs.error),
        ), line
