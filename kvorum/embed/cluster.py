"""Several members as child processes that form one cluster."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final, Self

import kvorum
from kvorum.embed.process_group import TIMEOUT_S, wait_until
from kvorum.embed.server import Server

STATUS_TIMEOUT_S: Final = 1.0


class ServerGroup[S: Server]:
    """Servers that bootstrap one cluster at their first start."""

    def __init__(self, members: Iterable[S]) -> None:
        self.members: list[S] = []
        """One `Server` per member. Each can be stopped, killed and restarted."""
        with ExitStack() as resources:
            for member in members:
                resources.callback(member.close)
                self.members.append(member)
            self._resources = resources.pop_all()
        self._set_initial_cluster()

    @property
    def endpoints(self) -> list[str]:
        """The client URLs of all members."""
        return [member.endpoint for member in self.members]

    @property
    def addresses(self) -> list[str]:
        """`host:port` of all members' client listeners."""
        return [member.address for member in self.members]

    @property
    def running(self) -> list[S]:
        """The members that are running."""
        return [member for member in self.members if member.running]

    def start(self, timeout: float = TIMEOUT_S) -> None:
        """Starts all members that are not running, and waits until all are ready. Use it after the loss of quorum,
        when a single member cannot become ready. Raises StartError and TimeoutError."""
        for member in self.members:
            if not member.running:
                member.launch()
        try:
            # A list: a member that has failed must raise even while an earlier one waits for quorum.
            wait_until(lambda: False not in [member.is_ready() for member in self.members], "all members", timeout)
        except TimeoutError:
            for member in self.members:
                member.wait_ready(0)  # raises with the member's log

    def stop(self) -> None:
        """Stops all members gracefully, one at a time."""
        for member in self.running:
            member.stop()

    def close(self) -> None:
        """Closes all members."""
        self._resources.close()

    def __enter__(self) -> Self:
        with ExitStack() as on_error:
            on_error.callback(self.close)
            self.start()
            on_error.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _set_initial_cluster(self) -> None:
        for member in self.members:
            member.flags["initial-cluster"] = ",".join(f"{peer.name}={peer.peer_url}" for peer in self.members)


class Cluster(ServerGroup[Server]):
    """Members `m1`, `m2`, … on free ports, with temporary data. `with Cluster(3) as cluster:` starts and closes
    them."""

    def __init__(
        self, size: int = 3, *, flags: Mapping[str, object] | None = None, program: Sequence[str] = ()
    ) -> None:
        """`flags` and `program` apply to every member; see `Server`."""
        if size < 1:
            raise ValueError(f"a cluster needs at least one member, not {size}")
        super().__init__(Server(flags=flags, name=f"m{index + 1}", program=program) for index in range(size))

    def client(self, **options: Any) -> kvorum.Client:
        """A client for all members, which `close` closes too. `options` are those of `Client`."""
        return self._resources.enter_context(kvorum.Client(self.endpoints, **options))

    def leader(self, timeout: float = TIMEOUT_S, **options: Any) -> Server:
        """Waits until a quorum of members agrees on a running leader, and returns it. `options` are those of `Client`,
        for TLS and authentication. Raises TimeoutError."""
        from kvorum import Client, Timeout, Unavailable

        leaders: list[Server] = []

        def has_leader() -> bool:
            statuses = {}
            for member in self.running:
                with suppress(Timeout, Unavailable):
                    statuses[member] = client.status(member.endpoint)
            votes = [status.leader for status in statuses.values()]
            quorum = len(self.members) // 2 + 1
            leaders.extend(member for member, status in statuses.items() if votes.count(status.member_id) >= quorum)
            return bool(leaders)

        with Client(self.endpoints, timeout=STATUS_TIMEOUT_S, **options) as client:
            wait_until(has_leader, "a leader", timeout)
        return leaders[0]
