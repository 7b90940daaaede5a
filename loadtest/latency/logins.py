"""Hundreds of concurrent logins, beside one client that reads and writes.

That client runs sequential puts and gets, first on an idle server and then while all users log in. A login costs
50 ms of CPU, so a few hundred take seconds.
"""

import argparse
import time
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
from loadtest import options
from loadtest.harness.launcher import Kind, running
from loadtest.latency.case import Case, Rows, after, time_calls

BASELINE_S = 3.0


def add_options(parser: argparse.ArgumentParser) -> None:
    options.add_count(parser, "--logins", 300, "concurrent logins")
    parser.add_argument("--same-user", action="store_true", help="use the same user for all logins")
    options.add_kind(parser, default=None)


def measure(kind: Kind, args: argparse.Namespace) -> Rows:
    names = ["user0"] * args.logins if args.same_user else [f"user{n}" for n in range(args.logins)]

    def call(path: str, request: Any, token: str = "") -> bytes:
        method = channel.unary_unary(f"/etcdserverpb.{path}")
        reply: bytes = method(request.SerializeToString(), metadata=[("token", token)] if token else [], timeout=120)
        return reply

    def log_in(name: str) -> str:
        reply = call("Auth/Authenticate", AuthenticateRequest(name=name, password=f"{name}'s"))
        return AuthenticateResponse.FromString(reply).token

    with (
        running(kind) as server,
        grpc.insecure_channel(server.address) as channel,
        ThreadPoolExecutor(len(names)) as pool,
    ):
        users = ["root", *dict.fromkeys(names)]
        list(pool.map(lambda name: call("Auth/UserAdd", AuthUserAddRequest(name=name, password=f"{name}'s")), users))
        call("Auth/UserGrantRole", AuthUserGrantRoleRequest(user="root", role="root"))
        call("Auth/AuthEnable", AuthEnableRequest())
        root = log_in("root")
        calls = {
            "put": lambda: call("KV/Put", PutRequest(key=b"a", value=b"1"), root),
            "get": lambda: call("KV/Range", RangeRequest(key=b"a"), root),
        }
        yield from time_calls("when idle", calls, after(BASELINE_S))
        started = time.perf_counter()
        logins = [pool.submit(log_in, name) for name in names]
        during_logins = time_calls("during the logins", calls, lambda: all(login.done() for login in logins))
        elapsed_s = time.perf_counter() - started
        for login in logins:
            login.result()
        yield from during_logins
        yield f"{len(names)} logins", f"{elapsed_s:.1f} s"


CASE = Case(__doc__, add_options, measure)
