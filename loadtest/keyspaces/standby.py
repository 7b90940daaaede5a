"""Follows a cluster of many keyspaces with one replicator, and cuts all of them over under load through a proxy.

Both clusters have mTLS and authentication. The exit status is 1 if a put fails or an acknowledged one is lost.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import time
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from typing import Any

import uvloop

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.wire.client import Channel, RpcError
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import Catalog, Description, ListRequest
from loadtest import options
from loadtest.harness.deployment import Deployment, running_deployment
from loadtest.harness.launcher import server_environment
from loadtest.harness.processes import cpu_s, peak_rss_bytes
from loadtest.harness.replicas import replica_command, running_replica
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from loadtest.keyspaces.bench import create_keyspaces, tls_context

TIMEOUT_S = 30.0
SEED_TIMEOUT_S = 1800.0
SAMPLE_S = 0.2
IDLE_S = 3.0
WARM_UP_S = 2.0
INITIAL_KEYS = 10
VALUE = bytes(256)


class Operator:
    """A root user's connection to a cluster's first member."""

    def __init__(self, channel: Channel, token: str) -> None:
        self._channel, self._token = channel, token

    @classmethod
    async def connect(cls, deployment: Deployment, cluster: SecureCluster, stack: AsyncExitStack) -> Operator:
        channel = Channel(cluster.addresses[0], tls=tls_context(deployment, "client"))
        stack.push_async_callback(channel.close)
        login = rpc.AuthenticateRequest(name="root", password=PASSWORD).SerializeToString()
        reply = await channel.unary(methods.AUTHENTICATE, login, None, TIMEOUT_S)
        return cls(channel, rpc.AuthenticateResponse.FromString(reply).token)

    async def catalog(self, names: Sequence[str] = ()) -> dict[str, Description]:
        request, found = ListRequest(names=names, usage=True), dict[str, Description]()
        while True:
            message, metadata = request.SerializeToString(), {"token": self._token}
            page = Catalog.FromString(await self._channel.unary(methods.OPERATOR_LIST, message, metadata, TIMEOUT_S))
            found |= {copy.entry.name: copy for copy in page.keyspaces}
            if not page.more:
                return found
            request.after_id = page.keyspaces[-1].entry.id

    async def fill(self, keyspace: Description, compact: bool) -> None:
        prefix = keyspaces.path_prefix(keyspace.entry.id, keyspace.entry.epoch)
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"i/%d" % n, value=VALUE)) for n in range(INITIAL_KEYS)]
        metadata = {keyspaces.OPERATOR_TOKEN: self._token}
        await self._channel.unary(
            prefix + methods.TXN, rpc.TxnRequest(success=puts).SerializeToString(), metadata, TIMEOUT_S
        )
        if compact:
            request = rpc.CompactionRequest(revision=2).SerializeToString()
            await self._channel.unary(prefix + methods.COMPACT, request, metadata, TIMEOUT_S)


@dataclass
class Writer:
    """A tenant that puts a new key at a fixed rate."""

    name: str
    channel: Channel
    revisions: list[int] = field(default_factory=list)
    acknowledged_at: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    slowest_s: float = 0.0

    async def run(self, interval_s: float, delay_s: float, stop: asyncio.Event) -> None:
        await asyncio.sleep(delay_s)
        while not stop.is_set():
            started = time.monotonic()
            request = rpc.PutRequest(key=b"w/%09d" % len(self.revisions), value=VALUE).SerializeToString()
            try:
                reply = await self.channel.unary(methods.PUT, request, None, TIMEOUT_S)
            except RpcError as error:
                self.errors.append(f"{self.name}: a put failed: {error.text}")
            else:
                self.revisions.append(rpc.PutResponse.FromString(reply).header.revision)
                self.acknowledged_at.append(time.monotonic())
            self.slowest_s = max(self.slowest_s, time.monotonic() - started)
            await asyncio.sleep(started + interval_s - time.monotonic())

    def lag_s(self, revision: int, now: float) -> float:
        """The age of the oldest acknowledged write above this revision."""
        index = bisect_right(self.revisions, revision)
        return now - self.acknowledged_at[index] if index < len(self.revisions) else 0.0

    async def violations(self) -> list[str]:
        request = rpc.RangeRequest(key=b"w/", range_end=b"w0", keys_only=True).SerializeToString()
        stored = rpc.RangeResponse.FromString(await self.channel.unary(methods.RANGE, request, None, TIMEOUT_S)).kvs
        is_complete = [kv.mod_revision for kv in stored[: len(self.revisions)]] == self.revisions
        return self.errors if is_complete else [*self.errors, f"{self.name}: an acknowledged write is lost"]


async def run_json(command: list[str]) -> Any:
    result = await asyncio.to_thread(
        subprocess.run, [*command, "--write-out=json"], env=server_environment(), capture_output=True, text=True
    )
    if result.returncode:
        raise RuntimeError(f"replica {command[2]}: {result.stderr[-4000:]}")
    return json.loads(result.stdout)


async def wait_until_seeded(target: Operator, count: int, replicator: subprocess.Popen[bytes]) -> None:
    async with asyncio.timeout(SEED_TIMEOUT_S):
        while sum(bool(copy.entry.progress.verified_ms) for copy in (await target.catalog()).values()) < count:
            if replicator.poll() is not None:
                raise RuntimeError("the replicator has exited")
            await asyncio.sleep(1)


async def sample_lag(target: Operator, writers: Sequence[Writer], seconds: float) -> list[float]:
    samples, deadline = [], time.monotonic() + seconds
    while time.monotonic() < deadline:
        await asyncio.sleep(SAMPLE_S)
        copies, now = await target.catalog([writer.name for writer in writers]), time.monotonic()
        samples.append(max(writer.lag_s(copies[writer.name].header.revision, now) for writer in writers))
    return sorted(samples)


async def measure(deployment: Deployment, proxy: str, busy: Sequence[str], args: argparse.Namespace) -> list[str]:
    source_cluster, target_cluster = deployment.clusters

    def command(action: str) -> list[str]:
        source = None if action == "status" else source_cluster
        return replica_command(target_cluster, action, "--all-keyspaces", "--command-timeout=30s", source=source)

    async with AsyncExitStack() as stack:
        source, target = [await Operator.connect(deployment, cluster, stack) for cluster in deployment.clusters]
        created = list((await source.catalog()).values())
        for start in range(0, len(created), 50):
            batch = enumerate(created[start : start + 50], start)
            await asyncio.gather(*(source.fill(copy, number < args.compacted) for number, copy in batch))

        started, log = time.monotonic(), deployment.directory / "replicator.log"
        output = stack.enter_context(log.open("w"))
        replicator = stack.enter_context(subprocess.Popen(command("follow"), env=server_environment(), stderr=output))
        stack.callback(replicator.kill)
        await wait_until_seeded(target, len(created), replicator)
        print(f"seeded {len(created)} keyspaces in {time.monotonic() - started:.0f} s", flush=True)

        await asyncio.sleep(IDLE_S)
        before_s = cpu_s(replicator.pid)
        await asyncio.sleep(IDLE_S)
        print(f"idle: the replicator uses {(cpu_s(replicator.pid) - before_s) / IDLE_S:.1%} of a core", flush=True)

        writers = [Writer(name, Channel(proxy, tls=tls_context(deployment, name))) for name in busy]
        stop, interval_s = asyncio.Event(), 1 / args.rate
        for writer in writers:
            stack.push_async_callback(writer.channel.close)
        writing = asyncio.gather(
            *(one.run(interval_s, n * interval_s / len(busy), stop) for n, one in enumerate(writers))
        )
        try:
            await asyncio.sleep(WARM_UP_S)
            before_s, before_puts = cpu_s(replicator.pid), sum(len(one.revisions) for one in writers)
            lags = await sample_lag(target, writers, args.seconds)
            share, puts = (cpu_s(replicator.pid) - before_s) / args.seconds, sum(len(one.revisions) for one in writers)
            print(f"busy: {(puts - before_puts) / args.seconds:.0f} puts/s; the replicator uses {share:.0%} of a core")
            print(f"lag of the slowest keyspace: median {lags[len(lags) // 2]:.2f} s, maximum {lags[-1]:.2f} s")
            print(f"lag in `replica status`: {(await run_json(command('status')))['lag_seconds']:.2f} s", flush=True)

            for writer in writers:
                writer.slowest_s = 0.0
            started, peak_bytes = time.monotonic(), 0
            cutover = asyncio.create_task(run_json(command("cutover")))
            while not (await asyncio.wait([cutover], timeout=0.5))[0]:
                peak_bytes = max(peak_bytes, peak_rss_bytes(replicator.pid))
            results, elapsed_s = cutover.result(), time.monotonic() - started
            print(f"replicator's peak memory: {max(peak_bytes, peak_rss_bytes(replicator.pid)) >> 20} MiB")
            await asyncio.sleep(1)
        finally:
            stop.set()
            await writing
        pauses = sorted(writer.slowest_s for writer in writers)
        print(f"cutover: {elapsed_s:.0f} s; longest freeze {results['pause_seconds']:.2f} s")
        print(f"a tenant's slowest put meanwhile: median {pauses[len(pauses) // 2]:.2f} s, maximum {pauses[-1]:.2f} s")

        violations = [text for writer in writers for text in await writer.violations()]
        at_source, at_target = await source.catalog(), await target.catalog()
        for name, copy in at_source.items():
            entry, moved = copy.entry, at_target[name]
            if (entry.state, moved.entry.state, moved.entry.settings) != (entry.RETIRED, entry.ACTIVE, entry.settings):
                violations.append(f"{name}: it is not cut over with its settings")
            if moved.keys < max(INITIAL_KEYS, copy.keys):
                violations.append(f"{name}: keys are lost")
        if await asyncio.to_thread(replicator.wait, TIMEOUT_S):
            violations.append(f"the replicator failed: {log.read_text()[-2000:]}")
        print(f"checked {sum(len(writer.revisions) for writer in writers)} acknowledged writes")
        return violations


def main() -> None:
    parser = options.new_parser("standby", __doc__)
    options.add_count(parser, "--keyspaces", 1000, "keyspaces at the source", highest=16_000)
    options.add_count(parser, "--busy", 50, "keyspaces with writes")
    options.add_count(parser, "--rate", 10, "puts per second in each")
    options.add_count(parser, "--compacted", 10, "keyspaces that are seeded from snapshots", lowest=0)
    options.add_count(parser, "--seconds", 15, "seconds of load before the cutover")
    options.add_count(parser, "--members", 3, "members per cluster", highest=5)
    args = parser.parse_args()
    if args.busy > args.keyspaces:
        parser.error("--busy exceeds --keyspaces")
    with ExitStack() as stack:
        (source,) = stack.enter_context(running_deployment(1, args.members)).clusters
        target = stack.enter_context(running_replica(source, args.members))
        assert isinstance(target, SecureCluster)
        deployment = Deployment([source, target])
        names = create_keyspaces(deployment, 0, range(args.keyspaces), identified=True)
        busy = names[:: args.keyspaces // args.busy][: args.busy]
        deployment.write_file([])
        proxy = stack.enter_context(deployment.proxy({"serve-keyspaces": "true"}))
        violations = uvloop.run(measure(deployment, proxy.address, busy, args))
    if violations:
        sys.exit("\n".join([f"{len(violations)} violations:", *violations[:20]]))
    print("passed")
