"""Starts and stops multi-member kvorum or etcd clusters, on loopback by default."""

import contextlib
import http.client
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from kvorum.embed.cluster import ServerGroup
from loadtest.harness.launcher import READY_TIMEOUT_S, START_TIMEOUT_S, Kind, Port, Server, wait_until
from loadtest.harness.network import LOOPBACK, Host
from loadtest.harness.peer_links import PeerLinks

REQUEST_TIMEOUT_S = 10.0
POLL_TIMEOUT_S = 2.0
"""A poll of all members leaves out one that does not respond in this time."""


class RejectedError(Exception):
    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


def call_json(address: str, path: str, request: Mapping[str, Any], timeout_s: float = REQUEST_TIMEOUT_S) -> Any:
    """Makes a call through the JSON gateway. Raises RejectedError for an API error, or OSError without a response."""
    connection = http.client.HTTPConnection(address, timeout=timeout_s)
    try:
        connection.request("POST", path, json.dumps(request))
        response = connection.getresponse()
        reply = json.loads(response.read())
    except (http.client.HTTPException, json.JSONDecodeError) as error:  # the member exited mid-response
        raise ConnectionError(f"{address}{path}: {error!r}") from None
    finally:
        connection.close()
    if response.status != 200:
        raise RejectedError(int(reply.get("code", 2)), str(reply.get("message", reply)))
    return reply


class MemberStatus(NamedTuple):
    """A member's view of itself and its cluster; `leader` is 0 if it has no leader."""

    member_id: int
    leader: int
    raft_term: int
    raft_applied_index: int
    revision: int


def status(server: Server, timeout_s: float = REQUEST_TIMEOUT_S) -> MemberStatus:
    """The member's status. Raises the same errors as `call_json`."""
    reply = call_json(server.address, "/v3/maintenance/status", {}, timeout_s)
    header = reply["header"]
    return MemberStatus(
        int(header["member_id"]),
        int(reply.get("leader", 0)),
        int(reply.get("raftTerm", 0)),
        int(reply.get("raftAppliedIndex", 0)),
        int(header.get("revision", 0)),
    )


class Cluster(ServerGroup[Server]):
    """Members m1, m2, … that bootstrap a cluster on first start. `links` is set if peer traffic uses relays."""

    default_flags: ClassVar[Mapping[str, str]] = {}
    """Flags of every cluster that has several members, unless its own flags override them."""

    def __init__(
        self,
        kind: Kind,
        directory: Path,
        size: int = 3,
        flags: Mapping[str, str] | None = None,
        *,
        relayed: bool = False,
        hosts: Sequence[Host] = (),
    ) -> None:
        self.kind = kind
        if size > 1:
            flags = {**self.default_flags, **(flags or {})}
        names = [f"m{index + 1}" for index in range(size)]
        for name in names:
            (directory / name).mkdir(parents=True, exist_ok=True)
        super().__init__(
            Server(kind, directory / name, flags, name, host)
            for name, host in zip(names, hosts or [LOOPBACK] * size, strict=True)
        )
        self.links = PeerLinks(self._root_pid) if relayed else None
        for member in self.members:
            url = f"http://{member.peer_address}"
            if self.links is not None:
                port = self._resources.enter_context(Port()).number
                self.links.add(member.name, port, int(member.peer_address.rpartition(":")[2]))
                url = f"http://127.0.0.1:{port}"
            member.flags |= {"initial-cluster-state": "new", "initial-advertise-peer-urls": url}
        self._set_initial_cluster()

    def start(self, timeout: float = START_TIMEOUT_S) -> None:
        super().start(timeout)

    def _root_pid(self, name: str) -> int | None:
        member = self.member(name)
        return member.pid if member.running else None

    def member(self, name: str) -> Server:
        return next(member for member in self.members if member.name == name)

    def statuses(self, timeout_s: float = POLL_TIMEOUT_S) -> dict[str, MemberStatus]:
        statuses = {}
        for member in self.running:
            if not member.suspended:
                with contextlib.suppress(OSError, RejectedError):
                    statuses[member.name] = status(member, timeout_s)
        return statuses

    def leader(self, timeout_s: float = POLL_TIMEOUT_S) -> Server | None:
        """The member that claims leadership, or None. If several do during a partition, the highest term wins."""
        leaders = [
            (member_status.raft_term, name)
            for name, member_status in self.statuses(timeout_s).items()
            if member_status.leader == member_status.member_id and member_status.leader
        ]
        return self.member(max(leaders)[1]) if leaders else None

    def wait_for_leader(self, accept: Callable[[Server], bool] = lambda _: True) -> Server:
        leaders: list[Server] = []

        def has_agreed_leader() -> bool:
            statuses = self.statuses()
            for name, member_status in statuses.items():
                votes = sum(other.leader == member_status.member_id for other in statuses.values())
                if votes > len(self.members) // 2 and accept(self.member(name)):
                    leaders.append(self.member(name))
            return bool(leaders)

        wait_until(has_agreed_leader, f"a leader of {self.kind.value}'s members", READY_TIMEOUT_S)
        return leaders[0]

    def move_leader(self, target: Server, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        """Transfers leadership to `target`. Raises the same errors as `call_json`."""
        leader = self.leader(timeout_s)
        if leader is None:
            raise RejectedError(14, "the cluster has no leader")
        call_json(
            leader.address,
            "/v3/maintenance/transfer-leadership",
            {"targetID": str(status(target, timeout_s).member_id)},
            timeout_s,
        )

    def replace(self, member: Server, retry_s: float = READY_TIMEOUT_S, *, wait: bool = True) -> None:
        """Removes a member through another one, wipes its data, re-adds it and starts it.

        Without `wait`, it may still be starting when this returns.
        """
        others = [other for other in self.running if other is not member]
        via = others[0]
        url = member.peer_url
        if member.running:
            member.kill()

        def accepted(path: str, request: Mapping[str, Any]) -> Callable[[], bool]:
            def try_once() -> bool:
                try:
                    call_json(via.address, path, request, 10.0)
                except RejectedError, OSError:  # "unhealthy cluster" until all peers have been connected for 5 s
                    return False
                return True

            return try_once

        listed = call_json(via.address, "/v3/cluster/member/list", {})["members"]
        for listed_member in listed:
            if url in listed_member["peerURLs"]:
                wait_until(accepted("/v3/cluster/member/remove", {"ID": listed_member["ID"]}), "the remove", retry_s)
        member.wipe()
        wait_until(accepted("/v3/cluster/member/add", {"peerURLs": [url]}), "the add", retry_s)
        member.flags["initial-cluster-state"] = "existing"
        if wait:
            member.start()
        else:
            member.launch()

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(super().close)
            if self.links is not None:
                stack.callback(self.links.close)
            for member in self.members:
                stack.callback(member.close)
                if self.kind is Kind.ETCD and member.running:  # the last members of a quorum take 7 s to stop
                    stack.callback(member.kill)
            if self.links is not None:
                self.links.heal()


@contextlib.contextmanager
def running_cluster(
    kind: Kind,
    size: int = 3,
    flags: Mapping[str, str] | None = None,
    *,
    relayed: bool = False,
    directory: Path | None = None,
) -> Iterator[Cluster]:
    """Yields a ready cluster, in a temporary directory unless one is given, and stops it on exit.

    With `relayed`, peer traffic goes through `Cluster.links`, which can block it.
    """
    with contextlib.ExitStack() as stack:
        if directory is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{kind.value}-cluster-")))
        yield stack.enter_context(Cluster(kind, directory, size, flags, relayed=relayed))
