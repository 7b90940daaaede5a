"""Measures the continuous backup and the audit log on three members with mTLS and authentication.

docs/internals/benchmarks.md describes the method.
"""

import argparse
import asyncio
import contextlib
import json
import secrets
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from kvorum import AsyncClient
from kvorum.tools.backup.stores.keys import read_key_file
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.urls import open_store
from loadtest import options
from loadtest.backup.load import PREFIX, USER, Commits, Write, connected, delays_s, write_snapshot
from loadtest.cutover.pair import Replicator
from loadtest.generators.go_load import MEMBER_FLAGS, LoadFailed
from loadtest.harness import processes
from loadtest.harness.footprint import disk_bytes
from loadtest.harness.launcher import server_environment, wait_until
from loadtest.harness.replicas import connection_flags, restore, tool_path
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from loadtest.suite.report import format_number, percentile, save_json

CHANGES_PER_COMPACTION = 50_000
WARM_UP_S = 2
IDLE_CORES = 0.15
ROCKSDB = "apply background"
"""The role with the flushes and compactions of files, which fall into some windows and not into others."""
IDLE_TIMEOUT_S = 300.0

Results = Iterator[tuple[str, float]]


class Window(NamedTuple):
    writes: list[Write]
    seconds: float
    cpu_ns: Counter[str]
    """The members', by process role."""
    idle_share: float
    """Of all cores of the machine."""


class Bench:
    def __init__(self, cluster: SecureCluster, args: argparse.Namespace) -> None:
        self._cluster = cluster
        self._args = args
        self._directory = cluster.directory
        self._url, key_file = str(self._directory / "backup"), self._directory / "backup.keys"
        key_file.write_text(secrets.token_hex(32))
        self._key_flag = f"--encryption-key-file={key_file}"
        self._commits = Commits(Objects(open_store(self._url, create=True), read_key_file(str(key_file))))
        self._follow_rss_bytes = 0
        self._revision = args.objects + 1
        self._window_writes: int = (WARM_UP_S + args.seconds) * args.rate

    def run(self) -> Results:
        snapshot = self._directory / "objects.db"
        write_snapshot(snapshot, self._args.objects)
        restore(self._cluster, snapshot, "--bump-revision=0")
        snapshot.unlink()
        self._cluster.start()
        self._cluster.enable_auth({USER: PREFIX})
        yield from self._measure_base()
        yield from self._measure_export()
        yield from self._measure_steady_load()
        yield "follow peak RSS, MiB", self._follow_rss_bytes / 2**20

    def _start_tool(self, tool: str, *arguments: str) -> contextlib.closing[Replicator]:
        return contextlib.closing(Replicator([tool_path(tool), *arguments], self._directory / f"{arguments[1]}.log"))

    def _time_tool(self, tool: str, *arguments: str) -> tuple[float, int]:
        """Its duration and peak RSS."""
        self._wait_until_idle()
        started_at = time.monotonic()
        with self._start_tool(tool, *arguments) as process:
            process.wait_for_success()
            return time.monotonic() - started_at, process.peak_rss_bytes

    @contextlib.contextmanager
    def _following(self) -> Iterator[None]:
        """Runs `backup follow`. The backup has every write at the start and at the end of the block."""

        def has_caught_up() -> bool:
            asyncio.run(self._commits.skip_to_newest())
            return self._commits.seen[-1].revision >= self._revision and self._commits.seen[-1].restorable_at > since

        flags = connection_flags(self._cluster, "endpoints", "")
        with self._start_tool("kvorumctl", "backup", "follow", f"--to={self._url}", self._key_flag, *flags) as process:
            since = time.time()
            process.wait_for(has_caught_up, "the backup to catch up")
            yield
            process.wait_for(has_caught_up, "the backup to catch up")
            self._follow_rss_bytes = max(self._follow_rss_bytes, process.peak_rss_bytes)

    def _cpu_ns(self) -> Counter[str]:
        return sum((processes.cpu_ns_by_role(member.pid) for member in self._cluster.members), Counter[str]())

    def _wait_until_idle(self) -> None:
        """Background work that an earlier step has caused must not count for the next."""

        def is_idle() -> bool:
            before = self._cpu_ns().total()
            time.sleep(0.5)
            return self._cpu_ns().total() - before < 0.5e9 * IDLE_CORES

        wait_until(is_idle, "idle members", IDLE_TIMEOUT_S)

    def _root_client(self) -> AsyncClient:
        return AsyncClient(self._cluster.addresses, tls=self._cluster.tls, user="root", password=PASSWORD, timeout=60)

    def _measure_base(self) -> Results:
        self._wait_until_idle()
        started_at, before = time.monotonic(), self._cpu_ns()
        with self._following():
            yield "first base, s", time.monotonic() - started_at
            yield "first base, MiB", disk_bytes(Path(self._url)) / 2**20
            self._wait_until_idle()
            yield "first base and hash, members' CPU s", (self._cpu_ns() - before).total() / 1e9
            started_at = time.monotonic()
            asyncio.run(self._change_objects())
            yield "changes, s", time.monotonic() - started_at

    async def _change_objects(self) -> None:
        """Compacts what the backup has. The last changes are single puts, which the first windows compact."""
        batched = self._args.objects - 2 * self._window_writes
        async with connected(self._cluster, self._args.objects) as load, self._root_client() as root:
            for done in range(0, batched, CHANGES_PER_COMPACTION):
                self._revision = await load.transact(min(CHANGES_PER_COMPACTION, batched - done))
                await self._commits.wait_for_revision(self._revision)
                await root.compact(self._revision)
            self._revision = max(await load.put(2 * self._window_writes)).revision

    def _measure_export(self) -> Results:
        saved, exported, restored = (self._directory / name for name in ("saved.db", "exported.db", "restored"))
        _, *flags = connection_flags(self._cluster, "endpoints", "")
        endpoint = f"--endpoints=https://{self._cluster.addresses[0]}"
        save_s, _ = self._time_tool("kvorumctl", "snapshot", "save", str(saved), endpoint, *flags)
        restore_s, _ = self._time_tool("kvorumutl", "snapshot", "restore", str(saved), f"--data-dir={restored}")
        shutil.rmtree(restored)
        saved.unlink()
        if self._commits.bases != 1:
            raise LoadFailed("the backup has a second base, so the export would not replay all changes")
        export_s, rss_bytes = self._time_tool(
            "kvorumctl", "backup", "export", f"--from={self._url}", self._key_flag, str(exported)
        )
        command = [tool_path("kvorumutl"), "snapshot", "status", "--write-out=json", str(exported)]
        status = json.loads(subprocess.check_output(command, env=server_environment()))
        if (status["revision"], status["totalKey"]) != (self._revision, self._args.objects):
            raise LoadFailed(f"the export should have revision {self._revision} and all objects: {status}")
        exported.unlink()
        yield "snapshot save, s", save_s
        yield "snapshot restore, s", restore_s
        yield "export, s", export_s
        yield "export / (save + restore)", export_s / (save_s + restore_s)
        yield "export peak RSS, MiB", rss_bytes / 2**20

    def _measure_steady_load(self) -> Results:
        windows: defaultdict[str, list[Window]] = defaultdict(list)
        for number in range(self._args.rounds):
            for variant in ("backup", *(("audit log", "neither") if number % 2 else ("neither", "audit log"))):
                self._restart(has_audit_log=variant == "audit log")
                with self._following() if variant == "backup" else contextlib.nullcontext():
                    self._wait_until_idle()
                    windows[variant].append(asyncio.run(self._run_window(has_backup=variant == "backup")))
        writes = [write for window in windows["backup"] for write in window.writes]
        for kind, delays in zip(("revision", "time"), delays_s(writes, self._commits.seen), strict=True):
            yield f"restorable by {kind} p50, s", statistics.median(delays)
            yield f"restorable by {kind} p99, s", percentile(delays, 99)
            yield f"restorable by {kind} max, s", max(delays)
        for variant in ("neither", "backup", "audit log"):
            yield from _summarize(variant, windows[variant], windows["neither"])

    def _restart(self, *, has_audit_log: bool) -> None:
        """The audit log needs a restart, so every window gets one."""
        for member in self._cluster.members:
            member.stop()
            member.flags.pop("audit-log-path", None)
            if has_audit_log:
                member.flags["audit-log-path"] = str(member.data_dir.with_name("audit.log"))
        self._cluster.start()

    async def _run_window(self, *, has_backup: bool) -> Window:
        rate, burst = self._args.rate, self._args.burst
        # Each window compacts up to the start of the previous one. The stopped backup can then resume without a gap.
        compact_revision = self._revision - self._window_writes
        async with connected(self._cluster, self._args.objects) as load, self._root_client() as root:
            await root.get(PREFIX)  # logs in
            await load.put(WARM_UP_S * rate, rate, burst)
            started_at, cpu_ns, ticks = time.monotonic(), self._cpu_ns(), _machine_ticks()
            async with asyncio.TaskGroup() as group:
                writing = group.create_task(load.put(self._args.seconds * rate, rate, burst))
                if has_backup:
                    group.create_task(self._commits.poll_until(writing))
                await root.compact(compact_revision)
                writes = await writing
                seconds, cpu_ns, ticks = (
                    time.monotonic() - started_at,
                    self._cpu_ns() - cpu_ns,
                    _machine_ticks() - ticks,
                )
        self._revision = max(writes).revision
        return Window(writes, seconds, cpu_ns, ticks["idle"] / ticks.total())


def _machine_ticks() -> Counter[str]:
    """See /proc/stat in proc(5)."""
    user, nice, system, idle, iowait, *others = map(int, Path("/proc/stat").read_text().split()[1:9])
    return Counter(idle=idle + iowait, busy=user + nice + system + sum(others))


def _summarize(variant: str, windows: list[Window], baselines: list[Window]) -> Results:
    writes = sum(len(window.writes) for window in windows)
    cpu_ns = sum((window.cpu_ns for window in windows), Counter[str]())
    yield f"{variant}: writes/s", writes / sum(window.seconds for window in windows)
    latencies_s = [write.latency_s for window in windows for write in window.writes]
    yield f"{variant}: write latency p50, ms", 1e3 * statistics.median(latencies_s)
    yield f"{variant}: machine idle, %", 100 * statistics.mean(window.idle_share for window in windows)
    yield f"{variant}: members' CPU per write, µs", cpu_ns.total() / writes / 1e3
    for role in ("front", "raft", "apply", "watch"):
        background_ns = 0 if role == "apply" else cpu_ns[f"{role} background"]
        yield f"{variant}:   {role}", (cpu_ns[role] + background_ns) / writes / 1e3
    yield f"{variant}:   RocksDB's threads", cpu_ns[ROCKSDB] / writes / 1e3
    if windows is not baselines:
        pairs = [(window.cpu_ns, baseline.cpu_ns) for window, baseline in zip(windows, baselines, strict=True)]
        increases = [100 * (used.total() / baseline.total() - 1) for used, baseline in pairs]
        yield f"{variant}: CPU increase, median %", statistics.median(increases)
        yield f"{variant}: CPU increase, lowest %", min(increases)
        yield f"{variant}: CPU increase, highest %", max(increases)
        ratios = [(used.total() - used[ROCKSDB]) / (baseline.total() - baseline[ROCKSDB]) for used, baseline in pairs]
        yield f"{variant}: median without RocksDB's threads, %", 100 * (statistics.median(ratios) - 1)


def main() -> None:
    parser = options.new_parser("backup", __doc__)
    options.add_count(parser, "--objects", 50_000, "objects of 3 KB", lowest=100)
    options.add_count(parser, "--rate", 1000, "writes per second", lowest=10)
    options.add_count(parser, "--burst", 1, "writes sent at a time", highest=200)
    options.add_count(parser, "--seconds", 10, "length of a window")
    options.add_count(parser, "--rounds", 2, "windows of each variant")
    options.add_output(parser)
    args = parser.parse_args()
    if args.objects < (fewest := 2 * (WARM_UP_S + args.seconds) * args.rate):
        parser.error(f"--objects must be at least {fewest}, the writes of two windows")
    path = options.result_path(args.output, "backup")
    results = {name: getattr(args, name) for name in ("objects", "rate", "burst", "seconds", "rounds")}
    with (
        tempfile.TemporaryDirectory(prefix="kvorum-backup-") as directory,
        contextlib.closing(SecureCluster(Path(directory), MEMBER_FLAGS)) as cluster,
    ):
        for name, value in Bench(cluster, args).run():
            print(f"{name:48}{format_number(value):>8}", flush=True)
            results[name] = value
            save_json(results, path)
    print(f"written to {path}")
