"""Compares the CPU that lists and a watch's catch-up take in kvorum and etcd, for three sizes of objects.

Members with mTLS serve etcd's Go client, in pages of 500. Short rounds alternate between the servers, so that the
machine's drift cancels. The last figure of each size is what it costs a Python process only to read the listed objects
from a file, encrypt them and send them.
"""

import contextlib
import os
import socket
import ssl
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from typing import Final

from kvorum import Client
from loadtest import options
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad
from loadtest.harness import processes
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster
from loadtest.suite.production_bench import Round

KEYS_BY_SIZE: Final = {500: 50_000, 5_600: 12_000, 24_000: 3_000}
EVENTS: Final = 4000
SETTLE_S: Final = 0.1
INDEX_S: Final = 1.5
"""A member indexes its new files within a second of the read that has missed them."""

CHUNK_BYTES: Final = 128 << 10


def transfer_cpu_s(cluster: SecureCluster, count: int, size_bytes: int) -> float:
    """The sending thread's CPU for `count` objects, each of which is one read of the page cache."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cluster.server_flags["cert-file"], cluster.server_flags["key-file"])
    client_context = ssl.create_default_context(cafile=str(cluster.tls.ca))

    def receive(address: tuple[str, int]) -> None:
        with client_context.wrap_socket(socket.create_connection(address), server_hostname=address[0]) as client:
            while client.recv(1 << 20):
                pass

    with tempfile.TemporaryFile(buffering=0) as file, socket.create_server(("127.0.0.1", 0)) as listener:
        file.write(bytes(count // 2 * size_bytes + size_bytes))
        receiver = threading.Thread(target=receive, args=(listener.getsockname(),))
        receiver.start()
        with context.wrap_socket(listener.accept()[0], server_side=True) as sender:
            began, per_chunk = time.thread_time(), CHUNK_BYTES // size_bytes
            for first in range(0, count, per_chunk):
                offsets = [number * 7919 % (count // 2) * size_bytes for number in range(first, first + per_chunk)]
                sender.sendall(b"".join([os.pread(file.fileno(), size_bytes, offset) for offset in offsets]))
            used_s = time.thread_time() - began
        receiver.join()
    return used_s


def compare(name: str, shape: str, loads: dict[Kind, GoLoad], rounds: list[Round]) -> None:
    """Adds one step's CPU to each of the rounds. Prints its medians, and the range of its ratios."""
    results: dict[str, list[float]] = defaultdict(list)
    for number, measured in enumerate(rounds):
        seen = {}
        for kind, load in list(loads.items())[:: -1 if number % 2 else 1]:
            faults = -sum(processes.page_faults(server.pid) for server in load.servers)
            timing, cpu_s = load.measure(shape, total=EVENTS)
            seen[kind] = {"CPU": sum(cpu_s.values()), "time": timing.seconds}
            measured.setdefault(kind, {})[name] = sum(cpu_s.values())
            results[f"{kind.name.lower()} s"].append(sum(cpu_s.values()))
            if kind is Kind.KVORUM:
                for role in ("front", "apply", "watch"):
                    results[f"{role} s"].append(cpu_s[role])
                faults += sum(processes.page_faults(server.pid) for server in load.servers)
                results["1,000 page faults"].append(faults / 1000)
        for figure in ("CPU", "time") if len(loads) == 2 else ():
            results[f"{figure} ratio"].append(seen[Kind.KVORUM][figure] / seen[Kind.ETCD][figure])
    cells = [
        f"{figure}: {statistics.median(values):.2f}"
        + f" ({min(values):.2f} to {max(values):.2f})" * ("ratio" in figure)
        for figure, values in results.items()
    ]
    print(f"  {name:24} {', '.join(cells)}", flush=True)


def measure(size_bytes: int, keys: int, kinds: list[Kind], members: int, rounds: int) -> list[Round]:
    """Returns the CPU seconds of the steps that can be repeated."""
    measured: list[Round] = [{} for _ in range(rounds)]
    with contextlib.ExitStack() as stack:
        clusters = {kind: stack.enter_context(disposable_cluster(kind, MEMBER_FLAGS, size=members)) for kind in kinds}
        loads = {kind: GoLoad(each.members, each.tls, keys, size_bytes, SETTLE_S) for kind, each in clusters.items()}

        def run(shape: str) -> None:
            for load in loads.values():
                load.measure(shape, total=EVENTS)

        def flush(shape: str) -> None:
            """Only a defragmentation flushes on request. It rewrites all files, so a read must have them indexed."""
            for cluster in clusters.values():
                with Client(cluster.addresses, tls=cluster.tls, timeout=120) as client:
                    for address in cluster.addresses:
                        client.defragment(address)
            for load in loads.values():
                for server in load.servers:
                    load._replace(servers=[server]).measure(shape, total=EVENTS)
            time.sleep(INDEX_S)

        run("fill")
        run("update")
        compare("first lists", "list", loads, [{}])
        time.sleep(INDEX_S)
        compare("later lists", "list", loads, measured)
        compare("catch-up", "replay", loads, measured)
        flush("list")
        compare("flushed lists", "list", loads, measured)
        compare("flushed catch-up", "replay", loads, measured)
        run("churn")
        flush("catch-up")
        compare("flushed mixed catch-up", "catch-up", loads, measured)
        transfer_s = transfer_cpu_s(clusters[kinds[0]], 2 * keys, size_bytes)
        print(f"  only the transfer of both lists: {transfer_s:.2f} s", flush=True)
    return measured


def main() -> None:
    parser = options.new_parser("value-sizes", __doc__)
    options.add_count(parser, "--rounds", 5, "rounds of each step, of which the median is printed")
    options.add_count(parser, "--members", 1, "members of each cluster")
    parser.add_argument("--size", type=int, choices=KEYS_BY_SIZE, help="bytes per object (default each)")
    options.add_kind(parser, None)
    options.add_etcd(parser, "the etcd to compare with")
    args = parser.parse_args()
    kinds = [args.kind] if args.kind else list(Kind)
    for size_bytes in [args.size] if args.size else KEYS_BY_SIZE:
        print(f"{KEYS_BY_SIZE[size_bytes]:,} objects of {size_bytes:,} bytes", flush=True)
        measure(size_bytes, KEYS_BY_SIZE[size_bytes], kinds, args.members, args.rounds)
