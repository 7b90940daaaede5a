"""`kvorumctl benchmark`: measures the throughput and latency of a running cluster on temporary keys."""

import asyncio
import json
import os
import shlex
import sys
from contextlib import AsyncExitStack
from typing import Any, Final

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.flags import INT64_MAX, ParsedFlags
from kvorum.base.cli.tables import format_size
from kvorum.base.cli.terminal import format_columns
from kvorum.client import api
from kvorum.ctl.first_signal import on_first_signal
from kvorum.ctl.long_jobs import delete_in_batches
from kvorum.ctl.session import REQUEST_BYTES, Session, argument_bytes, to_command_error
from kvorum.ctl.subcommands.load.benchmark_loads import PERCENTILES, TIMESTAMP, Benchmark
from kvorum.ctl.subcommands.load.scratch import open_client
from kvorum.pb.rpc_pb2 import StatusRequest

EXIT_INTERRUPTED: Final = 130
MAX_CLIENTS: Final = 10_000
MAX_CONNECTIONS: Final = 1000
MAX_KEYS: Final = 10_000_000
ROW_OVERHEAD_BYTES: Final = 100
CPU_WARNING_FRACTION: Final = 0.9


def benchmark(invocation: Invocation) -> None:
    session = Session(invocation)
    _validate(invocation.command.name, session.flags)
    asyncio.run(_run(session, f"{session.flags['prefix']}{os.urandom(8).hex()}/"))


def _validate(name: str, flags: ParsedFlags) -> None:
    if flags.arguments:
        raise CommandFailed(f"benchmark {name} takes no arguments", EXIT_BAD_ARGUMENTS)
    bounds = {
        "total": (1, INT64_MAX),
        "rate": (0, INT64_MAX),
        "clients": (1, MAX_CLIENTS),
        "connections": (0, MAX_CONNECTIONS),
        "keys": (1, MAX_KEYS),
        "value-size": (TIMESTAMP.size if name == "watch" else 0, flags["max-request-bytes"] or REQUEST_BYTES),
        "limit": (1, flags["keys"]),
        "watchers": (1, MAX_CLIENTS),
    }
    for flag, (lowest, highest) in bounds.items():
        if flag in flags.definitions and not lowest <= flags[flag] <= highest:
            bound = f"at least {lowest}" if flags[flag] < lowest else f"at most {highest}"
            reason = ", the number of --keys" if flag == "limit" and flags[flag] > highest else ""
            raise CommandFailed(f"--{flag} must be {bound}{reason}", EXIT_BAD_ARGUMENTS)
    if name == "txn" and flags["keys"] < flags["clients"]:
        raise CommandFailed("--keys must be at least --clients: each client updates its own keys", EXIT_BAD_ARGUMENTS)
    if name == "range" and flags["consistency"] not in ("l", "s"):
        raise CommandFailed("--consistency must be l (linearizable) or s (serializable)", EXIT_BAD_ARGUMENTS)


async def _run(session: Session, prefix: str) -> None:
    flags = session.flags
    endpoints = session.endpoints
    async with AsyncExitStack() as stack:
        # The load stays on its endpoints, but the cleanup can fail over.
        client = await stack.enter_async_context(open_client(session))
        connections = []
        for number in range(flags["connections"] or len(endpoints)):
            connection = await stack.enter_async_context(open_client(session, endpoints[number % len(endpoints)]))
            if await connection.count(prefix=argument_bytes(prefix)):  # also connects before the measurement
                raise CommandFailed(f"prefix {prefix} already has keys")
            connections.append(connection)
        for connection in connections[: len(endpoints)]:
            await _check_quota(session, connection)
        if session.command.name in ("range", "txn") and 0 < flags["rate"] < flags["keys"]:
            sys.stderr.write(
                f"Creating {flags['keys']} keys at this --rate takes {flags['keys'] // flags['rate']} s.\n"
            )
        run = Benchmark(flags, connections, prefix, session.timeout_s)

        def interrupt() -> None:
            run.stop(CommandFailed("interrupted", EXIT_INTERRUPTED))
            sys.stderr.write(f"\nStopping, then deleting {prefix}. Interrupt again to exit immediately.\n")

        with on_first_signal(interrupt):
            try:
                await run.run(session.command.name)
                _report(session, run)
            finally:
                await _clean_up(client, prefix, flags["value-size"], run.failure)
    if run.failure:
        raise run.failure


async def _check_quota(session: Session, connection: AsyncClient) -> None:
    """History takes space until the next compaction, and a full quota stops the writes of all clients."""
    flags = session.flags
    name = session.command.name
    writes = (0 if name == "range" else flags["total"]) + (flags["keys"] if name in ("range", "txn") else 0)
    needed = writes * (flags["value-size"] + len(flags["prefix"]) + ROW_OVERHEAD_BYTES)
    try:
        status = await connection.call(api.STATUS, StatusRequest())
    except EtcdError as error:
        reason = error.message
    else:
        reason = "the server reports no quota" if status.dbSizeQuota <= 0 else ""
    if reason:
        sys.stderr.write(f"Warning: writing {format_size(needed)} without checking the storage quota: {reason}\n")
    elif 3 * needed > (free := max(0, status.dbSizeQuota - status.dbSize)):
        text = (
            f"the benchmark would write {format_size(needed)}, "
            f"over a third of the free storage quota ({format_size(free)})"
        )
        raise CommandFailed(text, hint="Lower --total, --keys or --value-size.")


async def _clean_up(client: AsyncClient, prefix: str, value_bytes: int, earlier_failure: CommandFailed | None) -> None:
    try:
        if await client.count(prefix=argument_bytes(prefix)):
            await delete_in_batches(client, prefix, value_bytes)
    except EtcdError as error:
        text = (
            f"{earlier_failure.text}; " if earlier_failure else ""
        ) + f"cleanup failed: {to_command_error(error).text}"
        raise CommandFailed(text, hint=f"Delete the keys with: kvorumctl del --prefix {shlex.quote(prefix)}") from None


def _report(session: Session, run: Benchmark) -> None:
    results: dict[str, dict[str, Any]] = {
        name: {
            "count": result.count,
            "per_second": round(result.count / result.seconds, 1),
            "latency_ms": result.percentiles_ms(),
        }
        for name, result in run.latencies.items()
        if result.count
    }
    if session.format == "json":
        document = {
            "benchmark": session.command.name,
            "options": {flag.name: session.flags[flag.name] for flag in session.command.flags},
            "seconds": round(run.seconds, 6),
            "client_cpu_seconds": round(run.cpu_s, 6),
            "results": results,
            "error": run.failure.text if run.failure else None,
        }
        session.write(json.dumps(document) + "\n")
    elif results:
        headings = ["type", "count", "per second", *(f"{name} ms" for name in PERCENTILES)]
        rows = [
            [
                name,
                str(result["count"]),
                f"{result['per_second']:.0f}",
                *(f"{ms:g}" for ms in result["latency_ms"].values()),
            ]
            for name, result in results.items()
        ]
        session.show(None, lambda: format_columns(headings, rows, sys.maxsize, colours=False), table=(headings, rows))
    session.flush()
    if results and run.cpu_s > CPU_WARNING_FRACTION * run.seconds:
        sys.stderr.write("Warning: kvorumctl used a full core and may be the bottleneck. Run several in parallel.\n")
