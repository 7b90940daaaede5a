"""Measures the overhead of authentication.

Two kvorum members alternately serve the same puts and gets. One has authentication enabled, and its user has a role
with three ranges. Prints the CPU time per request and the ratio within a round.
"""

from random import random
from statistics import median

import grpc
from google.protobuf.message import Message

from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from loadtest import options
from loadtest.harness.launcher import Kind, Server, running
from loadtest.suite.loads import LOADS, run_builtin_load


def grant_request(key: bytes, end: bytes) -> Message:
    permission = Permission(permType=Permission.READWRITE, key=key, range_end=end)
    return rpc.AuthRoleGrantPermissionRequest(name="role", perm=permission)


def enable_auth(server: Server) -> str:
    steps = [
        ("UserAdd", rpc.AuthUserAddRequest(name="root", password="root")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")),
        ("UserAdd", rpc.AuthUserAddRequest(name="ann", password="ann")),
        ("RoleAdd", rpc.AuthRoleAddRequest(name="role")),
        ("RoleGrantPermission", grant_request(b"/a", b"/b")),
        ("RoleGrantPermission", grant_request(b"/bench/", b"/bench0")),
        ("RoleGrantPermission", grant_request(b"/fill/", b"/fill0")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="ann", role="role")),
        ("AuthEnable", rpc.AuthEnableRequest()),
    ]
    with grpc.insecure_channel(server.address) as channel:
        for method, request in steps:
            channel.unary_unary(f"/etcdserverpb.Auth/{method}")(request.SerializeToString())
        login = rpc.AuthenticateRequest(name="ann", password="ann")
        reply = channel.unary_unary(methods.AUTHENTICATE)(login.SerializeToString())
    return str(rpc.AuthenticateResponse.FromString(reply).token)


def main() -> None:
    parser = options.new_parser("users-cost", __doc__)
    options.add_count(parser, "--rounds", 5, "rounds of each load")
    args = parser.parse_args()
    with running(Kind.KVORUM) as without, running(Kind.KVORUM) as with_users:
        tokens = {without: "", with_users: enable_auth(with_users)}
        for case in ("get", "put"):
            cpu_us: dict[Server, list[float]] = {without: [], with_users: []}
            for _ in range(args.rounds):
                for server, token in sorted(tokens.items(), key=lambda _: random()):
                    cpu_us[server].append(run_builtin_load([server], LOADS[case], token=token)["server CPU"])
            off, on = (median(samples) for samples in cpu_us.values())
            ratios = sorted(b / a for a, b in zip(*cpu_us.values(), strict=True))
            quarter = len(ratios) // 4
            print(
                f"{case}: {off:.1f} us without auth, {on:.1f} with. Ratio per round: {median(ratios):.3f}, "
                f"interquartile range {ratios[quarter]:.3f} to {ratios[-1 - quarter]:.3f}",
                flush=True,
            )
