"""Measures how hundreds of concurrent logins affect other clients: python -m loadtest.logins.

One client runs sequential puts and gets, first on an idle server and then while all users log in. A login costs 50 ms
of CPU, so a few hundred take seconds.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from kvorum.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    PutRequest,
    RangeRequest,
)
from loadtest.harness.launcher import Kind, running

BASELINE_S = 3.0

Call = Callable[[], Any]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--logins", type=int, default=300)
    parser.add_argument("--same-user", action="store_true", help="use the same user for all logins")
    args = parser.parse_args()
    for kind in (Kind.KVORUM, Kind.ETCD):
        with running(kind) as server, grpc.insecure_channel(server.address) as channel:
            names = ["user0"] * args.logins if args.same_user else [f"user{n}" for n in range(args.logins)]
            print(f"{kind.value}: {measure(channel, names)}")


def measure(channel: grpc.Channel, names: list[str]) -> str:
    """One client's latencies, before and during the logins of these users."""

    def call(path: str, request: Any, token: str = "") -> bytes:
        method = channel.unary_unary(f"/etcdserverpb.{path}")
        reply: bytes = method(request.SerializeToString(), metadata=[("token", token)] if token else [], timeout=120)
        return reply

    def log_in(name: str) -> str:
        reply = call("Auth/Authenticate", AuthenticateRequest(name=name, password=f"{name}'s"))
        return AuthenticateResponse.FromString(reply).token

    with ThreadPoolExecutor(len(names)) as pool:
        users = ["root", *dict.fromkeys(names)]
        list(pool.map(lambda name: call("Auth/UserAdd", AuthUserAddRequest(name=name, password=f"{name}'s")), users))
        call("Auth/UserGrantRole", AuthUserGrantRoleRequest(user="root", role="root"))
        call("Auth/AuthEnable", AuthEnableRequest())
        root = log_in("root")
        calls: dict[str, Call] = {
            "put": lambda: call("KV/Put", PutRequest(key=b"a", value=b"1"), root),
            "get": lambda: call("KV/Range", RangeRequest(key=b"a"), root),
        }
        deadline = time.perf_counter() + BASELINE_S
        baseline = measure_latencies(calls, lambda: time.perf_counter() < deadline)
        started = time.perf_counter()
        logins = [pool.submit(log_in, name) for name in names]
        during_logins = measure_latencies(calls, lambda: not all(login.done() for login in logins))
        elapsed_s = time.perf_counter() - started
        for login in logins:
            login.result()
    return (
        f"{len(names)} logins in {elapsed_s:.1f} s; baseline {format_latencies(baseline)}; "
        f"during logins {format_latencies(during_logins)}"
    )


def measure_latencies(calls: dict[str, Call], should_continue: Callable[[], bool]) -> dict[str, list[float]]:
    latencies_ms: dict[str, list[float]] = {name: [] for name in calls}
    while should_continue():
        for name, call in calls.items():
            started = time.perf_counter()
            call()
            latencies_ms[name].append((time.perf_counter() - started) * 1000)
    return latencies_ms


def format_latencies(latencies_ms: dict[str, list[float]]) -> str:
    parts = []
    for name, all_ms in latencies_ms.items():
        p99 = statistics.quantiles(all_ms, n=100, method="inclusive")[98]
        parts.append(f"{name} {statistics.median(all_ms):.2f}/{p99:.1f}/{max(all_ms):.1f} ms")
    return ", ".join(parts)


if __name__ == "__main__":
    main()
