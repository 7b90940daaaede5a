"""Times the command-line tools beside etcdctl and etcdutl, as whole processes. Each works on its own server's data."""

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from kvorum import Client
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad, LoadFailed
from loadtest.harness.launcher import Kind, etcd_tool
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster
from loadtest.suite.loads import Measured
from loadtest.suite.production_bench import Round

KEYS: Final = 200_000
VALUE_BYTES: Final = 256
GETS: Final = 15
"""Per round, which counts their median."""


class Tools(NamedTuple):
    ctl: Path
    utl: Path


def time_command(command: Sequence[str | Path], expected_output: str = "") -> float:
    """Returns the seconds from the command's start to its exit. Raises LoadFailed unless it prints that text."""
    prefixes = ("KVORUMCTL_", "ETCDCTL_")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    started = time.perf_counter()
    result = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    took_s = time.perf_counter() - started
    if result.returncode or expected_output not in result.stdout:
        raise LoadFailed(f"{' '.join(map(str, command))} printed {result.stdout!r} {result.stderr!r}")
    return took_s


def measure_tools(tools: Tools, cluster: SecureCluster) -> Measured:
    """Runs each command on the cluster's member, or on its snapshot."""
    flags = cluster.client_flags | {"endpoints": f"https://{cluster.addresses[0]}"}
    ctl = [str(tools.ctl), *(f"--{name}={value}" for name, value in flags.items())]
    snapshot = cluster.directory / "snapshot.db"
    restored = cluster.directory / "restored"
    measured = {
        "get": 1000 * median(time_command([*ctl, "get", "greeting"], "hello") for _ in range(GETS)),
        "save": time_command([*ctl, "snapshot", "save", snapshot]),
        "status": time_command([tools.utl, "snapshot", "status", snapshot], ","),
        "restore": time_command([tools.utl, "snapshot", "restore", snapshot, "--data-dir", restored]),
    }
    snapshot.unlink()
    shutil.rmtree(restored)
    return measured


def measure(launchers: Path, rounds: int) -> list[Round]:
    """Measures kvorum's commands in the directory `launchers`, and etcd's. Raises LoadFailed."""
    tools: Mapping[Kind, Tools] = {
        Kind.KVORUM: Tools(launchers / "kvorumctl", launchers / "kvorumutl"),
        Kind.ETCD: Tools(etcd_tool("etcdctl"), etcd_tool("etcdutl")),
    }
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(disposable_cluster(kind, MEMBER_FLAGS, size=1)) for kind in Kind]
        for cluster in clusters:
            GoLoad(cluster.members, cluster.tls, KEYS, VALUE_BYTES).measure("fill")
            with Client(cluster.addresses, tls=cluster.tls) as client:
                client.put("greeting", "hello")
        return [{each.kind: measure_tools(tools[each.kind], each) for each in clusters} for _ in range(rounds)]
