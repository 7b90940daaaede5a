"""One tenant lists its data in many loops while another one puts: latency, failures and memory.

Three members with mTLS and authentication, behind one proxy; with --direct the clients call one member instead.
"""

import argparse
import contextlib
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import grpc

from kvorum import TLS
from kvorum.base.protocol import methods
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse, RangeRequest
from loadtest import options
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import PASSWORD, running_secure_cluster
from loadtest.latency.case import Case, Rows, after, memory_mib, peak_memory_mib, time_calls

VALUE_BYTES = 10_000
PUT_INTERVAL_S = 0.005
SETTLE_S = 15
TENANTS = """tenants:
  - {name: noisy, namespace: noisy/, users: [noisy]}
  - {name: quiet, namespace: quiet/, users: [quiet]}
"""


def list_in_loops(address: str, tls: TLS, loops: int, seconds: float) -> int:
    """The number of lists completed."""
    credentials = grpc.ssl_channel_credentials(
        *(Path(str(path)).read_bytes() for path in (tls.ca, tls.key, tls.certificate))
    )
    with grpc.secure_channel(address, credentials, [("grpc.max_receive_message_length", -1)]) as channel:
        login = AuthenticateRequest(name="noisy", password=PASSWORD).SerializeToString()
        token = AuthenticateResponse.FromString(channel.unary_unary(methods.AUTHENTICATE)(login)).token
        request = RangeRequest(key=b"noisy/", range_end=b"noisy0").SerializeToString()
        deadline = time.monotonic() + seconds

        def loop(_number: int) -> int:
            lists = 0
            while time.monotonic() < deadline:
                channel.unary_unary(methods.RANGE)(request, metadata=[("token", token)], timeout=300)
                lists += 1
            return lists

        with ThreadPoolExecutor(loops) as threads:
            return sum(threads.map(loop, range(loops)))


def add_options(parser: argparse.ArgumentParser) -> None:
    options.add_count(parser, "--loops", 32, "concurrent lists")
    options.add_count(parser, "--megabytes", 50, "size of one list")
    parser.add_argument("--seconds", type=options.positive_float, default=15, help="duration of the load (default 15)")
    parser.add_argument("--direct", action="store_true", help="call a member instead of the proxy")


def measure(kind: Kind, args: argparse.Namespace) -> Rows:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_secure_cluster({}, ["noisy", "quiet"], kind=kind))
        tenants = cluster.directory / "tenants.yaml"
        tenants.write_text(TENANTS)
        proxy = stack.enter_context(cluster.proxy({"namespaces-file": str(tenants)}))
        address = cluster.addresses[0] if args.direct else proxy.address
        with cluster.client([address], "noisy") as noisy, ThreadPoolExecutor(8) as threads:
            keys = range(args.megabytes * 1_000_000 // VALUE_BYTES)
            list(threads.map(lambda number: noisy.put(f"noisy/{number}", bytes(VALUE_BYTES)), keys))
        quiet = stack.enter_context(cluster.client([address], "quiet"))
        calls = {"put": lambda: quiet.put("quiet/key", "value")}
        servers = [proxy, *cluster.members]
        yield from time_calls("when idle", calls, after(args.seconds / 3), PUT_INTERVAL_S)
        before = memory_mib(servers)
        pool = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        lists = pool.submit(list_in_loops, address, cluster.tls, args.loops, args.seconds)
        yield from time_calls("during the lists", calls, after(args.seconds), PUT_INTERVAL_S)
        yield "lists", str(lists.result())
        peak = peak_memory_mib(servers, pool.submit(list_in_loops, address, cluster.tls, args.loops, 1).result)
        time.sleep(SETTLE_S)
        settled = memory_mib(servers)
        yield "memory of all servers", f"{before} MiB before, {peak} at the peak, {settled} after {SETTLE_S} s"


CASE = Case(__doc__, add_options, measure)
