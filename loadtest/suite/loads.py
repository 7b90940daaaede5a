"""The benchmark's workloads, and the functions that measure one round of each."""

import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import NamedTuple

from loadtest.generators.h2_client import grpc_message
from loadtest.harness import processes
from loadtest.harness.launcher import Server
from loadtest.messages import put_request, range_request

KEY, VALUE = b"/bench/key0001", b"v" * 256
LIST_KEY, LIST_END, LIST_KEYS = b"/fill/", b"/fill0", 10_000
PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
MIB = 1 << 20
Measured = dict[str, float]


class Load(NamedTuple):
    path: str
    message: bytes
    requests: int
    connections: int
    streams: int


class Sizes(NamedTuple):
    share: float  # fraction of a full round's requests
    puts_fan_out: int
    connections_fan_out: int
    idle_s: float
    fill_keys: int


FULL = Sizes(share=1.0, puts_fan_out=50, connections_fan_out=1000, idle_s=5.0, fill_keys=1_000_000)
QUICK = Sizes(share=0.05, puts_fan_out=5, connections_fan_out=100, idle_s=1.0, fill_keys=20_000)

LOADS = {
    "put": Load(PUT, put_request(KEY, VALUE), 20_000, 8, 32),
    "get": Load(RANGE, range_request(KEY), 30_000, 8, 32),
    "serializable-get": Load(RANGE, range_request(KEY, serializable=True), 30_000, 8, 32),
    "put-serial": Load(PUT, put_request(KEY, VALUE), 2_000, 1, 1),
    "put-8": Load(PUT, put_request(KEY, VALUE), 8_000, 8, 1),
    "put-32": Load(PUT, put_request(KEY, VALUE), 16_000, 32, 1),
    "get-serial": Load(RANGE, range_request(KEY), 4_000, 1, 1),
    "get-8": Load(RANGE, range_request(KEY), 16_000, 8, 1),
    "get-32": Load(RANGE, range_request(KEY), 32_000, 32, 1),
    "list-10k": Load(RANGE, range_request(LIST_KEY, LIST_END), 100, 1, 1),
}


def cpu_s(members: Sequence[Server]) -> float:
    return sum(processes.cpu_s(member.pid) for member in members)


def measure_idle(members: Sequence[Server], seconds: float) -> Measured:
    before, started = cpu_s(members), time.perf_counter()
    time.sleep(seconds)  # the idle period being measured
    cpu = (cpu_s(members) - before) / (time.perf_counter() - started)
    return {"memory (PSS)": sum(processes.pss_bytes(member.pid) for member in members) / MIB, "CPU": cpu * 100}


def pids(members: Sequence[Server]) -> set[int]:
    return {pid for member in members for pid in processes.tree(member.pid)}


def run_client(
    targets: Sequence[Server], module: str, *arguments: str, members: Sequence[Server] = ()
) -> tuple[dict[str, float], float]:
    """Runs a load generator against the servers `targets`. Returns its results, and the CPU seconds that `members`
    (default: `targets`) used meanwhile."""
    members = members or targets
    server = targets[0]
    command = [sys.executable, "-m", module, ",".join(target.address for target in targets), *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdin is not None and client.stdout is not None
        if client.stdout.readline() != "ready\n":
            raise SystemExit(f"{module} failed against {server.kind.value}")
        before, pids_before = cpu_s(members), pids(members)
        client.stdin.write("\n")
        client.stdin.flush()
        output = client.stdout.readline()
        cpu = cpu_s(members) - before
    if client.returncode or not output:
        raise SystemExit(f"{module} failed against {server.kind.value}:\n{server.log_tail(5)}")
    if pids(members) != pids_before:
        raise SystemExit(f"{server.kind.value} restarted processes under load:\n{server.log_tail(5)}")
    return json.loads(output), cpu


def run_builtin_load(
    targets: Sequence[Server], load: Load, members: Sequence[Server] = (), token: str = ""
) -> Measured:
    """One round with the built-in generator, spread evenly over the servers `targets`."""
    arguments = [load.path, "--message", load.message.hex(), "--requests", str(load.requests)]
    arguments += ["--connections", str(load.connections), "--streams", str(load.streams)]
    arguments += ["--warm-up", str(max(10, load.requests // 20)), "--token", token]
    measured, cpu = run_client(targets, "loadtest.generators.generator", *arguments, members=members)
    return load_metrics(load, measured["seconds"], cpu)


def load_metrics(load: Load, seconds: float, cpu_s: float) -> Measured:
    """The results of one round, assuming that every stream always has a request in flight."""
    requests = load.requests
    return {
        "throughput": requests / seconds,
        "server CPU": cpu_s / requests * 1e6,
        "mean latency": seconds / requests * load.connections * load.streams * 1e6,
    }


def h2load(targets: Sequence[Server], load: Load) -> Measured:
    """One round with h2load against one server. Responses are checked by count and payload size."""
    (server,) = targets
    with tempfile.NamedTemporaryFile() as body:
        body.write(grpc_message(load.message))
        body.flush()
        before = processes.cpu_s(server.pid)
        out = subprocess.run(
            [
                *("h2load", "-n", str(load.requests), "-c", str(load.connections), "-m", str(load.streams)),
                *("-w", "24", "-W", "24", "-d", body.name),
                *("-H", "content-type: application/grpc", "-H", "te: trailers"),
                f"http://{server.address}{load.path}",
            ],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        cpu = processes.cpu_s(server.pid) - before
    succeeded, data = re.search(r"(\d+) succeeded", out), re.search(r"\((\d+)\) data", out)
    elapsed = re.search(r"finished in ([\d.]+)(us|ms|s)", out)
    if not (succeeded and data and elapsed) or int(succeeded[1]) != load.requests or int(data[1]) < 10 * load.requests:
        raise SystemExit(f"h2load against {server.kind.value}: some requests did not succeed\n{out}")
    seconds = float(elapsed[1]) * {"us": 1e-6, "ms": 1e-3, "s": 1.0}[elapsed[2]]
    return load_metrics(load, seconds, cpu)


def fill(server: Server, keys: int) -> None:
    arguments = [PUT, "--fresh-puts", "256", "--requests", str(keys), "--connections", "1", "--streams", "250"]
    run_client([server], "loadtest.generators.generator", *arguments)


def measure_fan_out(server: Server, connections: int, watchers: int, puts: int) -> Measured:
    arguments = ["--connections", str(connections), "--watchers", str(watchers), "--puts", str(puts)]
    measured, cpu = run_client([server], "loadtest.generators.fan_out", *arguments)
    return {"server CPU": cpu / measured["deliveries"] * 1e6}
