"""Rolls a change out to reporting agents, and measures one idle renderer.

A member and a proxy run without TLS. First a real `kvorumctl render --report` is left idle: the run fails if it sends
anything but lease renewals and progress requests. Then the agents join. Each has its own connection, and the
renderer's code for its prefix and its reports, but writes no file and has no --delay. The time runs from the put until
a watch at the proxy has the last report.
"""

import asyncio
import json
import multiprocessing
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from kvorum import AsyncClient, Client
from kvorum.base.runtime.fd_limits import raise_fd_limit
from kvorum.client.recipes.rollout import AGENTS, Report, Versions, decode_report, digest_of, report_key
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.fleet import reporter
from kvorum.ctl.subcommands.fleet.failure import RenderFailed
from kvorum.ctl.subcommands.fleet.sources import Source
from loadtest import options
from loadtest.fleet.request_tap import PROGRESS_REQUESTS, RENEWALS, count_requests, tapped
from loadtest.generators.go_load import LoadFailed
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, running
from loadtest.harness.proxies import running_proxy

PREFIX: Final = b"/config/"
KEY: Final = PREFIX + b"mode"
TTL_S: Final = 60
TIMEOUT_S: Final = 120.0
JOIN_PAUSE_S: Final = 0.005
SETTLING_REQUESTS: Final = 8
"""The idle time begins after this many progress requests. Before that, a new watch that has seen no write yet checks
once for a rollback, with a call."""


async def _run_agent(address: str, number: int) -> None:
    async with AsyncClient(address) as client:
        source = Source(client, PREFIX, None)
        reports = reporter.Reporter(client, report_key(f"agent-{number}", "bench"), TTL_S, log)

        def on_changed() -> None:
            try:
                digest = digest_of(source.snapshot().values())
            except RenderFailed as error:
                reports.submit(Report({PREFIX: Versions()}, str(error)))
            else:
                reports.submit(Report({PREFIX: Versions(digest, digest)}))

        await asyncio.gather(source.follow(on_changed), reports.run())


def _run_agents(address: str, numbers: range) -> None:
    async def run() -> None:
        async with asyncio.TaskGroup() as agents:
            for number in numbers:
                agents.create_task(_run_agent(address, number))
                await asyncio.sleep(JOIN_PAUSE_S)

    raise_fd_limit()
    asyncio.run(run())


@contextmanager
def _running_agents(address: str, count: int, process_count: int) -> Iterator[None]:
    with ExitStack() as stack:
        for first in range(process_count):
            arguments = (address, range(first, count, process_count))
            process = multiprocessing.get_context("spawn").Process(target=_run_agents, args=arguments)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield


def _kvorumctl(address: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "kvorum.ctl.command", f"--endpoints={address}", *arguments]


def _await_reports(address: str, count: int) -> None:
    flags = (f"--expect={count}", f"--wait={TIMEOUT_S}s")
    status = subprocess.run(_kvorumctl(address, "rollout", "status", PREFIX.decode(), *flags), capture_output=True)
    if status.returncode:
        raise LoadFailed((status.stdout + status.stderr).decode())


def _await_settled(requests: bytearray) -> None:
    deadline_at = time.monotonic() + TIMEOUT_S
    while count_requests(bytes(requests))[PROGRESS_REQUESTS] < SETTLING_REQUESTS:
        if time.monotonic() > deadline_at:
            raise LoadFailed("the renderer sends no progress requests")
        time.sleep(0.5)


def _measure_idle_renderer(address: str, idle_s: int) -> dict[str, object]:
    with tempfile.TemporaryDirectory() as directory, tapped(address) as (relay, requests):
        template = Path(directory, "app.j2")
        template.write_text(f'mode {{{{ keys["{KEY.decode()}"] }}}}\n')
        flags = (f"--template={template}:{directory}/app.conf", f"--cache={directory}/cache", "--report")
        with subprocess.Popen(_kvorumctl(relay, "render", PREFIX.decode(), *flags)) as renderer:
            try:
                _await_reports(address, 1)
                _await_settled(requests)
                before = count_requests(bytes(requests))
                cpu_before_s = processes.cpu_s(renderer.pid)
                time.sleep(idle_s)
                cpu_s = processes.cpu_s(renderer.pid) - cpu_before_s
                sent = count_requests(bytes(requests)) - before
                memory_bytes = processes.peak_rss_bytes(renderer.pid)
            finally:
                renderer.terminate()
    if sent.keys() - {RENEWALS, PROGRESS_REQUESTS}:
        raise LoadFailed(f"an idle renderer has sent {dict(sent)}")
    return {
        "idle_s": idle_s,
        "renderer_cpu_ms": round(cpu_s * 1000, 1),
        "renderer_peak_rss_mib": round(memory_bytes / 2**20, 1),
        "renderer_messages": dict(sent),
    }


async def _roll_out(address: str, count: int, value: str) -> float:
    """Returns the seconds from a put to the last report of it."""
    async with AsyncClient(address) as client, client.watch(prefix=AGENTS) as watch, asyncio.timeout(TIMEOUT_S):
        started_at = time.monotonic()
        await client.put(KEY, value)
        digest = digest_of([item async for item in client.scan(prefix=PREFIX)])
        current = set()
        async for change in watch:
            for event in change:
                report = decode_report(event.value)
                if report is None:
                    raise LoadFailed(f"{event.key!r} has lost its report")
                if report.prefixes[PREFIX].applied == digest:
                    current.add(event.key)
            if len(current) == count:
                break
        return time.monotonic() - started_at


def main() -> None:
    parser = options.new_parser("rollout", __doc__)
    options.add_count(parser, "--agents", 2000, "reporting agents")
    options.add_count(parser, "--processes", 2, "processes that run the agents")
    options.add_count(parser, "--changes", 3, "changes to roll out", 0)
    options.add_count(parser, "--idle", 60, "seconds for which the renderer is idle; 0 skips it", 0)
    args = parser.parse_args()
    raise_fd_limit()
    with running(Kind.KVORUM) as member, running_proxy(Kind.KVORUM, [member.address]) as proxy:
        address = proxy.address
        with Client(address) as client:
            client.put(KEY, "first")
        if args.idle:
            print(json.dumps(_measure_idle_renderer(address, args.idle)), flush=True)
        if args.changes:
            with _running_agents(address, args.agents, args.processes):
                _await_reports(address, args.agents)
                for number in range(args.changes):
                    time.sleep(reporter.INTERVAL_S)  # An agent sends no report sooner after its last one.
                    elapsed_s = asyncio.run(_roll_out(address, args.agents, str(number)))
                    print(json.dumps({"agents": args.agents, "last_report_s": round(elapsed_s, 2)}), flush=True)
                _await_reports(address, args.agents)
