"""Seeds and starts a replica cluster, and builds the `kvorumctl replica` commands for it."""

import contextlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kvorum import Client
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server, server_environment
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster


def tool_path(name: str) -> str:
    return str(Path(sys.executable).with_name(name))


def root_client(cluster: Cluster) -> Client:
    if isinstance(cluster, SecureCluster):
        return cluster.client(cluster.addresses)
    return Client(cluster.addresses, timeout=30)


def restore(cluster: Cluster, snapshot: Path, *arguments: str) -> None:
    """Restores a snapshot into every member of a kvorum cluster that has never run. Raises RuntimeError."""

    def restore_member(member: Server) -> None:
        command = [tool_path("kvorumutl"), "snapshot", "restore", str(snapshot), *arguments]
        command += [f"--name={member.name}", f"--data-dir={member.data_dir}"]
        command += [f"--{name}={member.flags[name]}" for name in ("initial-cluster", "initial-advertise-peer-urls")]
        result = subprocess.run(command, env=server_environment(), capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(f"cannot restore {member.name}: {result.stderr}")

    with ThreadPoolExecutor() as pool:
        list(pool.map(restore_member, cluster.members))


@contextlib.contextmanager
def running_replica(source: Cluster, size: int = 1, flags: Mapping[str, str] | None = None) -> Iterator[Cluster]:
    """Yields a replica that was seeded from a new snapshot of `source`, and kills it on exit.

    The replica of a SecureCluster is a SecureCluster with the same certificates, so clients can move to it.
    """
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvorum-replica-")))
        if isinstance(source, SecureCluster):
            for path in (*source.directory.glob("*.pem"), *source.directory.glob("*.key")):
                shutil.copy(path, directory)
            replica: Cluster = SecureCluster(directory, flags or {}, size=size)
        else:
            replica = Cluster(Kind.KVORUM, directory, size, flags)
        stack.callback(replica.close)
        snapshot = directory / "seed.db"
        with root_client(source) as client:
            client.snapshot(snapshot)
        restore(replica, snapshot, "--replica")
        snapshot.unlink()
        try:
            replica.start()
            yield replica
        finally:
            for member in replica.running:
                member.kill()


def replica_command(replica: Cluster, *arguments: str, source: Cluster | None = None) -> list[str]:
    """The command line of `kvorumctl replica ARGUMENTS`, as root on both sides."""
    command = [tool_path("kvorumctl"), "replica", *arguments, *connection_flags(replica, "endpoints", "")]
    return command if source is None else command + connection_flags(source, "source", "source-")


def connection_flags(cluster: Cluster, endpoints_flag: str, prefix: str) -> list[str]:
    if not isinstance(cluster, SecureCluster):
        return [f"--{endpoints_flag}={','.join(cluster.endpoints)}"]
    tls = cluster.tls
    flags = {"cacert": tls.ca, "cert": tls.certificate, "key": tls.key, "user": f"root:{PASSWORD}"}
    endpoints = ",".join(f"https://{address}" for address in cluster.addresses)
    return [f"--{endpoints_flag}={endpoints}", *(f"--{prefix}{name}={value}" for name, value in flags.items())]
