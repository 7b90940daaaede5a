"""A source and its replica behind a gateway, and the `kvorumctl replica` processes between them."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from kvorum.embed.process_group import ProcessGroup
from loadtest.generators.go_load import LoadFailed
from loadtest.harness import processes
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server, server_environment, wait_until
from loadtest.harness.proxies import running_gateway
from loadtest.harness.replicas import replica_command
from loadtest.harness.secure_cluster import SecureCluster

TIMEOUT_S = 300


class Replicator:
    """A `kvorumctl replica` process."""

    def __init__(self, command: Sequence[str], log_path: Path) -> None:
        self._log_path = log_path
        with log_path.open("wb") as log:
            self._group = ProcessGroup(command, server_environment(), log)
        self.peak_rss_bytes = 0
        """As of the last wait."""

    def wait_for(self, condition: Callable[[], bool], description: str) -> None:
        """Raises LoadFailed with the output if the process exits first, or after a timeout."""

        def is_satisfied() -> bool:
            status = self._group.root.poll()
            self.peak_rss_bytes = max(self.peak_rss_bytes, processes.peak_rss_bytes(self._group.root.pid))
            if condition():
                return True
            if status is not None:
                raise LoadFailed(f"the replicator exited with status {status} before {description}:\n{self.output()}")
            return False

        try:
            wait_until(is_satisfied, description, TIMEOUT_S)
        except TimeoutError as error:
            raise LoadFailed(f"{error}:\n{self.output()}") from None

    def wait_for_success(self) -> None:
        self.wait_for(lambda: self._group.root.returncode == 0, "completion")

    def output(self) -> str:
        return self._log_path.read_text()

    def close(self) -> None:
        """Sends SIGKILL."""
        self._group.kill()


@contextlib.contextmanager
def replicator(source: SecureCluster, replica: Cluster, command: str, *arguments: str) -> Iterator[Replicator]:
    command_line = replica_command(replica, command, *arguments, source=source)
    with contextlib.closing(Replicator(command_line, source.directory / f"{command}.log")) as process:
        yield process


def cut_over(source: SecureCluster, replica: Cluster) -> Replicator:
    """Runs a cutover, which kills an etcd source, and returns the finished process. Raises LoadFailed."""
    is_etcd = source.kind is Kind.ETCD
    arguments = (
        [f"--stop-source=kill -KILL {' '.join(str(member.pid) for member in source.members)}"] if is_etcd else []
    )
    with replicator(source, replica, "cutover", *arguments) as process:
        process.wait_for_success()
    if is_etcd:
        for member in source.members:
            member.wait_exited()
    return process


def gateway_for(source: SecureCluster, replica: Cluster) -> contextlib.AbstractContextManager[Server]:
    flags = source.client_flags | {"standby-endpoints": ",".join(replica.addresses)}
    return running_gateway(Kind.KVORUM, source.addresses, flags)
