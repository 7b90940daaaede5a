"""Measures a quiet tenant beside a noisy one: three members with mTLS, and a proxy that uses a follower.

Each row prints the quiet tenant's p99 and maximum in milliseconds. The exit status is 1 if a row misses its bounds.
"""

import asyncio
import multiprocessing
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from math import ceil

import uvloop

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.runtime.fd_limits import raise_fd_limit
from kvorum.pb.operator_pb2 import (
    Catalog,
    ChangeRequest,
    CreateRequest,
    DescribeRequest,
    Description,
    ListRequest,
    Settings,
)
from kvorum.pb.rpc_pb2 import (
    AuthenticateRequest,
    AuthenticateResponse,
    PutRequest,
    RequestOp,
    StatusRequest,
    StatusResponse,
    TxnRequest,
)
from loadtest import options
from loadtest.harness.deployment import Deployment, running_deployment, tenant
from loadtest.harness.secure_cluster import PASSWORD
from loadtest.neighbours import rows
from loadtest.neighbours.probe import LIST, Probe
from loadtest.neighbours.removal import compare_removal
from loadtest.neighbours.rows import DEFAULT, NOISY, ROWS, SECURED, compare_keys
from loadtest.neighbours.tenant import OK, REJECTED, Target, Tenant, repeat

QUIET, SMALL, LARGE = "quiet", "small", "large"
SHARES = {"shares-1:1": (1, 1), "shares-3:1": (3, 1), "shares-1:3": (1, 3)}
"""The weights of two saturating tenants: one with small requests and one with large ones."""
SHARE_KEYS = {SMALL: 500, LARGE: 10_000}
SHARE_TOLERANCE = 0.25
REMOVALS = {"removal-delete": False, "removal-revoke": True}

P99_BOUND_S, MAX_BOUND_S = 0.05, 0.25
"""Above the control row. The list is exempt: it takes many slices, which it shares with the noisy tenant."""

TAIL_S = 0.5
QUOTA_BYTES = 4 << 30


def _p99(latencies_s: list[float]) -> float:
    return sorted(latencies_s)[ceil(0.99 * len(latencies_s)) - 1]


class Bench:
    def __init__(self, deployment: Deployment, pool: ProcessPoolExecutor, keys: int, duration_s: float) -> None:
        self._deployment = deployment
        self._in_noise_process = partial(asyncio.get_running_loop().run_in_executor, pool)
        self._keys = keys
        self._duration_s = duration_s
        self._operators: list[Tenant] = []
        self._prefixes = {DEFAULT: ""}
        self._targets: dict[str, Target] = {}
        self._control: dict[str, list[float]] = {}

    async def run(self, names: list[str]) -> bool:
        """Whether all rows are within their bounds."""
        try:
            await self._set_up()
            with self._deployment.proxy() as proxy:
                for name in self._prefixes.keys() - {DEFAULT}:
                    self._targets[name] = self._target(proxy.address, name)
                return all([await (self._run_shares if name in SHARES else self._run_row)(name) for name in names])
        finally:
            await asyncio.gather(*(operator.close() for operator in self._operators))

    def _target(self, address: str, common_name: str) -> Target:
        tls = self._deployment.tls(common_name)
        return Target(address, str(tls.ca), str(tls.certificate), str(tls.key))

    async def _set_up(self) -> None:
        for address in self._deployment.clusters[0].addresses:
            operator = Tenant(self._target(address, "client"))
            self._operators.append(operator)
            reply = await operator.call(methods.AUTHENTICATE, AuthenticateRequest(name="root", password=PASSWORD))
            token = AuthenticateResponse.FromString(reply).token
            operator.metadata = {"token": token}
            status = StatusResponse.FromString(await operator.call(methods.STATUS, StatusRequest()))
            if status.leader != status.header.member_id:
                self._targets[DEFAULT] = operator.target._replace(token=token)
        names = (QUIET, NOISY, SECURED, SMALL, LARGE)
        for number, name in enumerate(names, 1):
            request = CreateRequest(name=name, nonce=number, lineage=number, settings=Settings(quota_bytes=QUOTA_BYTES))
            entry = Description.FromString(await self._operators[0].call(methods.OPERATOR_CREATE, request)).entry
            self._prefixes[name] = keyspaces.path_prefix(entry.id, keyspaces.ANY_EPOCH)
        clusters = [{"name": "c0", "endpoints": [self._targets[DEFAULT].address]}]
        self._deployment.write_file([tenant(name) for name in names], clusters=clusters)

    async def _describe(self, keyspace: str) -> list[Description]:
        """At each member, once it has applied the keyspace's writes."""
        path = self._prefixes[keyspace] + methods.OPERATOR_DESCRIBE
        replies = await asyncio.gather(*(operator.call(path, DescribeRequest()) for operator in self._operators))
        return [Description.FromString(reply) for reply in replies]

    async def _run_row(self, name: str) -> bool:
        keyspace = ROWS[name].keyspace
        await self._in_noise_process(rows.prepare, name, self._targets[keyspace], self._keys)
        await self._describe(keyspace)
        await asyncio.sleep(TAIL_S)
        quiet, default = Tenant(self._targets[QUIET]), Tenant(self._targets[DEFAULT])
        probe = Probe(quiet, default if keyspace == DEFAULT or name == "control" else None)
        started = time.monotonic()
        try:
            outcomes = await probe.run(partial(self._in_noise_process, rows.run, self._duration_s), TAIL_S)
        finally:
            await asyncio.gather(quiet.close(), default.close())
        if name == "control":
            self._control = probe.latencies_s
        return self._report(name, probe, outcomes, time.monotonic() - started - TAIL_S)

    def _report(self, name: str, probe: Probe, outcomes: Counter[str], took_s: float) -> bool:
        failures = {text: count for text, count in outcomes.items() if text not in (OK, REJECTED)}
        is_met = not probe.errors and not failures
        cells = []
        for operation, latencies_s in sorted(probe.latencies_s.items()):
            control_s = self._control.get(operation) or [0.0]
            cells.append(f"{operation} {_p99(latencies_s) * 1000:3.0f}/{max(latencies_s) * 1000:<3.0f}")
            if operation != LIST:
                is_met &= _p99(latencies_s) <= _p99(control_s) + P99_BOUND_S
                is_met &= max(latencies_s) <= max(control_s) + MAX_BOUND_S
        noise = f"{outcomes[OK]} ok, {outcomes[REJECTED]} rejected in {took_s:.1f} s"
        print(f"{name:18} {'ok    ' if is_met else 'MISSED'} {'  '.join(cells)}  noisy: {noise}", flush=True)
        for side, errors in (("quiet", probe.errors), ("noisy", failures)):
            for text, count in errors.items():
                print(f"    {count} errors of the {side} tenant: {text}", flush=True)
        return is_met

    async def _run_shares(self, name: str) -> bool:
        weights = dict(zip(SHARE_KEYS, SHARES[name], strict=True))
        tenants = {keyspace: Tenant(self._targets[keyspace]) for keyspace in weights}
        for keyspace, weight in weights.items():
            await tenants[keyspace].load(SHARE_KEYS[keyspace])
            entry = (await self._describe(keyspace))[0].entry
            settings = Settings(quota_bytes=QUOTA_BYTES, weight=weight)
            change = ChangeRequest(action=ChangeRequest.UPDATE, id=entry.id, version=entry.version, settings=settings)
            await self._operators[0].call(self._prefixes[keyspace] + methods.OPERATOR_CHANGE, change)
        duration_s = 2 * self._duration_s  # a member that is not the bottleneck runs ahead by the calls in flight
        until = time.monotonic() + duration_s

        async def saturate(keyspace: str, workers: int) -> None:
            put = RequestOp(request_put=PutRequest(key=b"marker"))
            request = TxnRequest(compare=[compare_keys(SHARE_KEYS[keyspace])], success=[put])
            await repeat(partial(tenants[keyspace].attempt, methods.TXN, request), until, 0, workers)

        async def busy_s_at(moment: float) -> list[float]:
            await asyncio.sleep(moment - time.monotonic())
            return await self._busy_s(list(weights))

        before, after, _, _ = await asyncio.gather(
            busy_s_at(until - 0.8 * duration_s), busy_s_at(until), saturate(SMALL, 128), saturate(LARGE, 6)
        )
        await asyncio.gather(*(client.close() for client in tenants.values()))
        used_s = [end - start for start, end in zip(before, after, strict=True)]
        is_met = all(client.outcomes.keys() <= {OK, REJECTED} for client in tenants.values())
        cells = []
        for (keyspace, weight), busy_s in zip(weights.items(), used_s, strict=True):
            share, expected = busy_s / (sum(used_s) or 1), weight / sum(weights.values())
            is_met &= abs(share / expected - 1) <= SHARE_TOLERANCE
            cells.append(f"{keyspace}: {share:.0%} for {expected:.0%}, {dict(tenants[keyspace].outcomes)}")
        print(f"{name:18} {'ok    ' if is_met else 'MISSED'} {'  '.join(cells)}", flush=True)
        return is_met

    async def _busy_s(self, names: list[str]) -> list[float]:
        """Each keyspace's time in all members. The catalog is listed, since that waits for no keyspace's queue."""
        request = ListRequest(names=names, usage=True)
        replies = await asyncio.gather(*(operator.call(methods.OPERATOR_LIST, request) for operator in self._operators))
        described = [item for reply in replies for item in Catalog.FromString(reply).keyspaces]
        return [sum(item.busy_seconds for item in described if item.entry.name == name) for name in names]


async def _run(names: list[str], keys: int, duration_s: float) -> bool:
    is_met = True
    if "control" not in names and not ROWS.keys().isdisjoint(names):
        names = ["control", *names]
    if cluster_rows := [name for name in names if name not in REMOVALS]:
        with (
            running_deployment(1, 3, {"election-timeout": "5000"}) as deployment,
            ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
        ):
            is_met = await Bench(deployment, pool, keys, duration_s).run(cluster_rows)
    for name in names:
        if name in REMOVALS:
            await compare_removal(name, keys, revokes=REMOVALS[name])
    return is_met


def main() -> None:
    choices = [*ROWS, *SHARES, *REMOVALS]
    parser = options.new_parser("neighbours", __doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"default: all but the removals; {', '.join(choices)}")
    options.add_count(parser, "--keys", 200_000, "keys of the noisy tenant", lowest=10_000)
    options.add_count(parser, "--seconds", 4, "seconds of each repeating row")
    options.add_etcd(parser, "the etcd that the removal rows compare with")
    args = parser.parse_args()
    if unknown := [name for name in args.rows if name not in choices]:
        parser.error(f"unknown row {unknown[0]}")
    raise_fd_limit()  # the noisy process inherits it, for its fleet
    if args.etcd:
        print(args.etcd)
    sys.exit(0 if uvloop.run(_run(args.rows or [*ROWS, *SHARES], args.keys, args.seconds)) else 1)
