"""Measures replication: catch-up rate, lag, the write pause of a cutover, and the replicator's memory. Needs Go.

The data moves from etcd to kvorum, and from there to a second kvorum cluster. All use mTLS and authentication.
"""

import argparse
import contextlib
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from kvorum import Client
from loadtest import options
from loadtest.cutover.pair import Replicator, cut_over, gateway_for, replicator
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad, build
from loadtest.harness.launcher import Kind
from loadtest.harness.replicas import root_client, running_replica
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, disposable_cluster
from loadtest.suite.report import format_number, save_json

AS_ROOT = {"user": "root", "password": PASSWORD, "timeout": "1h"}
SAMPLE_INTERVAL_S = 0.02


def sample_lag(source: Client, replica: Client, follower: Replicator, is_done: Callable[[], bool]) -> list[float]:
    """Seconds from seeing a revision in the source's status to seeing it in the replica's."""
    pending: deque[tuple[int, float]] = deque()
    lags = []

    def sample() -> bool:
        time.sleep(SAMPLE_INTERVAL_S)
        done = is_done()
        pending.append((source.status().revision, time.monotonic()))
        reached = replica.status().revision
        while pending and pending[0][0] <= reached:
            lags.append(time.monotonic() - pending.popleft()[1])
        return done and not pending

    follower.wait_for(sample, "the end of the load")
    return lags


def measure(source: SecureCluster, replica: SecureCluster, args: argparse.Namespace) -> Iterator[tuple[str, float]]:
    """The results for one source, as they become known."""
    load = GoLoad(source.members, source.tls, args.keys, args.value_size)
    write_rate = args.writes / load.measure("put", total=args.writes, rate=0, **AS_ROOT)[0].seconds
    yield "source accepts, puts/s", write_rate
    with contextlib.ExitStack() as stack:
        old, new = stack.enter_context(root_client(source)), stack.enter_context(root_client(replica))
        seeded, last = new.status().revision, old.status().revision
        started = time.monotonic()
        follower = stack.enter_context(replicator(source, replica, "follow"))
        follower.wait_for(lambda: new.status().revision > seeded, "the first revision")
        first_revision_at, first = time.monotonic(), new.status().revision
        follower.wait_for(lambda: new.status().revision >= last, "the last revision")
        catch_up_rate = (last - first) / (time.monotonic() - first_revision_at)
        yield "follower start, s", first_revision_at - started
        yield "catch-up, revisions/s", catch_up_rate
        yield "catch-up / source", catch_up_rate / write_rate

        with (
            ThreadPoolExecutor() as pool,
            load.prepared("put", total=args.writes, rate=write_rate / 2, **AS_ROOT) as run,
        ):
            timing = pool.submit(run)
            lags = sample_lag(old, new, follower, timing.done)
        yield "half rate achieved, puts/s", args.writes / timing.result().seconds
        yield "lag p50, s", statistics.median(lags)
        yield "lag max, s", max(lags)
        yield "follow peak RSS, MiB", follower.peak_rss_bytes / 2**20

        gateway = stack.enter_context(gateway_for(source, replica))
        with load._replace(servers=[gateway]).prepared("pause", **AS_ROOT) as report:
            started = time.monotonic()
            cutover = cut_over(source, replica)
            yield "cutover command, s", time.monotonic() - started
            yield "write pause, s", report().max_ms / 1000
        yield "cutover peak RSS, MiB", cutover.peak_rss_bytes / 2**20


def main() -> None:
    parser = options.new_parser("replication", __doc__)
    options.add_sizes(parser, 50_000)
    options.add_count(parser, "--writes", 30_000, "puts in each load", lowest=5000)
    options.add_count(parser, "--members", 1, "members of each cluster", highest=7)
    options.add_etcd(parser, "the first source (default: etcd of the test dependencies)")
    options.add_output(parser)
    args = parser.parse_args()
    etcd = options.etcd_name(parser, args)
    build()
    path = options.result_path(args.output, "cutover")
    results = {name: getattr(args, name) for name in ("keys", "value_size", "writes", "members")}
    with contextlib.ExitStack() as stack:
        source = stack.enter_context(disposable_cluster(Kind.ETCD, MEMBER_FLAGS, size=args.members))
        source.enable_auth({})
        GoLoad(source.members, source.tls, args.keys, args.value_size).measure("fill", **AS_ROOT)
        for server in (etcd, "kvorum"):
            print(f"from {server}, {args.keys} objects of {args.value_size} bytes", flush=True)
            replica = stack.enter_context(running_replica(source, args.members, MEMBER_FLAGS))
            assert isinstance(replica, SecureCluster)
            for name, value in measure(source, replica, args):
                print(f"  {name:30}{format_number(value):>8}", flush=True)
                results.setdefault(server, {})[name] = value
                save_json(results, path)
            source = replica
    print(f"written to {path}")
