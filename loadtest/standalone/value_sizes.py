"""Compares the CPU that lists and a watch's catch-up take in kvorum and etcd, for three sizes of objects.

One member with mTLS serves etcd's Go client, in pages of 500. The last figure of each size is what it costs a Python
process only to read the listed objects from a file, encrypt them and send them.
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

from loadtest import options
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad
from loadtest.harness import processes
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import SecureCluster, disposable_cluster

KEYS_BY_SIZE: Final = {500: 100_000, 5_600: 30_000, 24_000: 10_000}
STEPS: Final = {"first lists": "list", "later lists": "list", "": "update", "catch-up": "replay"}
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


def measure(size_bytes: int, keys: int, kinds: list[Kind], results: dict[tuple[str, str], list[float]]) -> None:
    """Adds one round to the results, by step and by server or figure."""
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(disposable_cluster(kind, MEMBER_FLAGS, size=1)) for kind in kinds]
        loads = [GoLoad(cluster.members, cluster.tls, keys, size_bytes) for cluster in clusters]
        for load in loads:
            load.measure("fill")
        for step, shape in STEPS.items():
            for kind, load in zip(kinds, loads, strict=True):
                faults = processes.page_faults(load.servers[0].pid)
                cpu_s = load.measure(shape, total=keys // 2)[1]
                results[step, kind.name].append(sum(cpu_s.values()))
                if kind is Kind.KVORUM:
                    results[step, "faults"].append(processes.page_faults(load.servers[0].pid) - faults)
                    for role in ("front", "apply", "watch"):
                        results[step, role].append(cpu_s[role])
        results["transfer", ""].append(transfer_cpu_s(clusters[0], 2 * keys, size_bytes))


def main() -> None:
    parser = options.new_parser("value-sizes", __doc__)
    options.add_count(parser, "--rounds", 3, "rounds, of which the median is printed")
    parser.add_argument("--size", type=int, choices=KEYS_BY_SIZE, help="bytes per object (default each)")
    options.add_kind(parser, None)
    options.add_etcd(parser, "the etcd to compare with")
    args = parser.parse_args()
    kinds = [args.kind] if args.kind else list(Kind)
    for size_bytes in [args.size] if args.size else KEYS_BY_SIZE:
        results: dict[tuple[str, str], list[float]] = defaultdict(list)
        for _ in range(args.rounds):
            measure(size_bytes, KEYS_BY_SIZE[size_bytes], kinds, results)
        median = {key: statistics.median(values) for key, values in results.items()}
        print(f"{KEYS_BY_SIZE[size_bytes]:,} objects of {size_bytes:,} bytes")
        for step in filter(None, STEPS):
            cells = [f"{kind.name.lower()} {median[step, kind.name]:.2f} s" for kind in kinds]
            if len(kinds) == 2:
                cells.append(f"ratio {median[step, 'KVORUM'] / median[step, 'ETCD']:.2f}")
            if Kind.KVORUM in kinds:
                cells += [f"{role} {median[step, role]:.2f} s" for role in ("front", "apply", "watch")]
                cells.append(f"{median[step, 'faults']:,.0f} page faults")
            print(f"  {step:12} {', '.join(cells)}")
        print(f"  only the transfer of both lists: {median['transfer', '']:.2f} s", flush=True)
