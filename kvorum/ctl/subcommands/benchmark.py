"""`kvorumctl benchmark`: measures the throughput and latency of a running cluster on temporary keys."""

import asyncio
import json
import os
import shlex
import sys
from contextlib import AsyncExitStack
from typing import Any, Final

from kvorum import AsyncClient, EtcdError
from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.flags import INT64_MAX, ParsedFlags
from kvorum.cli.tables import size
from kvorum.cli.terminal import columns
from kvorum.client import api
from kvorum.ctl.session import REQUEST_BYTES, Session, failed, raw
from kvorum.ctl.subcommands.benchmark_loads import PERCENTILES, TIMESTAMP, Benchmark
from kvorum.ctl.subcommands.scratch import delete_in_batches, on_first_signal, open_client
from kvorum.pb.rpc_pb2 import StatusRequest

EXIT_INTERRUPTED: Final = 130
MAX_CLIENTS: Final = 10_000
MAX_CONNECTIONS: Final = 1000
MAX_KEYS: Final = 10_000_000
ROW_OVERHEAD_BYTES: Final = 100
BUSY_SHARE: Final = 0.9


def benchmark(call: Invocation) -> None:
    """Runs any of the four subcommands."""
    session = Session(call)
    _validate(call.command.name, session.given)
    asyncio.run(_run(session, f"{session.given['prefix']}{os.urandom(8).hex()}/"))


def _validate(name: str, given: ParsedFlags) -> None:
    if given.arguments:
        raise CommandFailed(f"benchmark {name} takes no arguments", EXIT_BAD_ARGUMENTS)
    bounds = {
        "total": (1, INT64_MAX),
        "rate": (0, INT64_MAX),
        "clients": (1, MAX_CLIENTS),
        "connections": (0, MAX_CONNECTIONS),
        "keys": (1, MAX_KEYS),
        "value-size": (TIMESTAMP.size if name == "watch" else 0, given["max-request-bytes"] or REQUEST_BYTES),
        "limit": (1, given["keys"]),
        "watchers": (1, MAX_CLIENTS),
    }
    for flag, (lowest, highest) in bounds.items():
        if flag in given.flags and not lowest <= given[flag] <= highest:
            bound = f"at least {lowest}" if given[flag] < lowest else f"at most {highest}"
            reason = ", the number of --keys" if flag == "limit" and given[flag] > highest else ""
            raise CommandFailed(f"--{flag} must be {bound}{reason}", EXIT_BAD_ARGUMENTS)
    if name == "txn" and given["keys"] < given["clients"]:
        raise CommandFailed("--keys must be at least --clients: each client updates its own keys", EXIT_BAD_ARGUMENTS)
    if name == "range" and given["consistency"] not in ("l", "s"):
        raise CommandFailed("--consistency must be l (linearizable) or s (serializable)", EXIT_BAD_ARGUMENTS)


async def _run(session: Session, prefix: str) -> None:
    given, endpoints = session.given, session.endpoints
    async with AsyncExitStack() as stack:
        # The load stays on its endpoints, but the cleanup can fail over.
        client = await stack.enter_async_context(open_client(session))
        connections = []
        for number in range(given["connections"] or len(endpoints)):
            connection = await stack.enter_async_context(open_client(session, endpoints[number % len(endpoints)]))
            if await connection.count(prefix=raw(prefix)):  # also connects before the measurement
                raise CommandFailed(f"prefix {prefix} already has keys")
            connections.append(connection)
        for connection in connections[: len(endpoints)]:
            await _check_quota(session, connection)
        if session.command.name in ("range", "txn") and 0 < given["rate"] < given["keys"]:
            sys.stderr.write(
                f"Creating {given['keys']} keys at this --rate takes {given['keys'] // given['rate']} s.\n"
            )
        run = Benchmark(given, connections, prefix, session.timeout_s)

        def interrupt() -> None:
            run.stop(CommandFailed("interrupted", EXIT_INTERRUPTED))
            sys.stderr.write(f"\nStopping, then deleting {prefix}. Interrupt again to exit immediately.\n")

        with on_first_signal(interrupt):
            try:
                await run.run(session.command.name)
                _report(session, run)
            finally:
                await _clean_up(client, prefix, given["value-size"], run.failure)
    if run.failure:
        raise run.failure


async def _check_quota(session: Session, connection: AsyncClient) -> None:
    """History takes space until the next compaction, and a full quota stops the writes of all clients."""
    given, name = session.given, session.command.name
    writes = (0 if name == "range" else given["total"]) + (given["keys"] if name in ("range", "txn") else 0)
    needed = writes * (given["value-size"] + len(given["prefix"]) + ROW_OVERHEAD_BYTES)
    try:
        status = await connection.call(api.STATUS, StatusRequest())
    except EtcdError as error:
        reason = error.message
    else:
        reason = "the server reports no quota" if status.dbSizeQuota <= 0 else ""
    if reason:
        sys.stderr.write(f"Warning: writing {size(needed)} without checking the storage quota: {reason}\n")
    elif 3 * needed > (free := max(0, status.dbSizeQuota - status.dbSize)):
        text = f"the benchmark would write {size(needed)}, over a third of the free storage quota ({size(free)})"
        raise CommandFailed(text, hint="Lower --total, --keys or --value-size.")


async def _clean_up(client: AsyncClient, prefix: str, value_bytes: int, earlier: CommandFailed | None) -> None:
    try:
        if await client.count(prefix=raw(prefix)):
            await delete_in_batches(client, prefix, value_bytes)
    except EtcdError as error:
        text = (f"{earlier.text}; " if earlier else "") + f"cleanup failed: {failed(error).text}"
        raise CommandFailed(text, hint=f"Delete the keys with: kvorumctl del --prefix {shlex.quote(prefix)}") from None


def _report(session: Session, run: Benchmark) -> None:
    results: dict[str, dict[str, Any]] = {
        name: {"count": one.count, "per_second": round(one.count / one.seconds, 1), "latency_ms": one.percentiles_ms()}
        for name, one in run.latencies.items()
        if one.count
    }
    if session.format == "json":
        document = {
            "benchmark": session.command.name,
            "options": {flag.name: session.given[flag.name] for flag in session.command.flags},
            "seconds": round(run.seconds, 6),
            "client_cpu_seconds": round(run.cpu_s, 6),
            "results": results,
            "error": run.failure.text if run.failure else None,
        }
        session.write(json.dumps(document) + "\n")
    elif results:
        headings = ["type", "count", "per second", *(f"{name} ms" for name in PERCENTILES)]
        rows = [
            [name, str(one["count"]), f"{one['per_second']:.0f}", *(f"{ms:g}" for ms in one["latency_ms"].values())]
            for name, one in results.items()
        ]
        session.show(None, lambda: columns(headings, rows, sys.maxsize, colours=False), table=(headings, rows))
    session.flush()
    if results and run.cpu_s > BUSY_SHARE * run.seconds:
        sys.stderr.write("Warning: kvorumctl used a full core and may be the bottleneck. Run several in parallel.\n")
