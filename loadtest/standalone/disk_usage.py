"""Disk usage under steady load, kvorum against etcd 3.5.1: python -m loadtest.standalone.disk_usage (see --help).

Each server is filled with live data. Each round overwrites part of it and compacts, as long-running clusters do. One
line per round and server shows the sizes from Status, the size of the data directory, and whether NOSPACE was raised,
which should never happen while the live data is well below the quota.
"""

import argparse
import contextlib
import os
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import grpc

from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DefragmentRequest,
    DefragmentResponse,
    PutRequest,
    PutResponse,
    StatusRequest,
    StatusResponse,
)
from loadtest.harness.footprint import disk_bytes
from loadtest.harness.launcher import Kind, Server, running

MB = 1_000_000
IN_FLIGHT = 64
TIMEOUT_S = 120.0


class Sizes(NamedTuple):
    """A server's reported and on-disk sizes, in bytes."""

    total: int
    in_use: int
    on_disk: int
    has_no_space: bool

    def __str__(self) -> str:
        text = f"dbSize {self.total / MB:6.1f}  in use {self.in_use / MB:6.1f}  on disk {self.on_disk / MB:6.1f}"
        return text + ("  NOSPACE" if self.has_no_space else "")


class Load:
    def __init__(self, server: Server, value_bytes: int) -> None:
        self._server = server
        self._value_bytes = value_bytes
        self._compacted = 0
        self._channel = grpc.insecure_channel(server.address)
        self._put = self._method("KV/Put", PutResponse)
        self._compact = self._method("KV/Compact", CompactionResponse)
        self._status = self._method("Maintenance/Status", StatusResponse)
        self._defragment = self._method("Maintenance/Defragment", DefragmentResponse)

    def _method(self, name: str, reply: Any) -> Any:
        return self._channel.unary_unary(
            f"/etcdserverpb.{name}", lambda request: request.SerializeToString(), reply.FromString
        )

    def close(self) -> None:
        self._channel.close()

    def write(self, numbers: Iterable[int]) -> int:
        """Puts incompressible values, and returns the number of rejected keys."""
        rejected = 0
        in_flight: deque[Any] = deque()

        def finish() -> int:
            try:
                in_flight.popleft().result()
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
                    raise
                return 1
            return 0

        for number in numbers:
            if len(in_flight) == IN_FLIGHT:
                rejected += finish()
            request = PutRequest(key=b"/steady/%08d" % number, value=os.urandom(self._value_bytes))
            in_flight.append(self._put.future(request, timeout=TIMEOUT_S))
        while in_flight:
            rejected += finish()
        return rejected

    def compact(self) -> None:
        revision = self._status(StatusRequest(), timeout=TIMEOUT_S).header.revision
        if revision > self._compacted:  # false if every write was rejected
            self._compact(CompactionRequest(revision=revision, physical=True), timeout=TIMEOUT_S)
            self._compacted = revision

    def defragment(self) -> None:
        self._defragment(DefragmentRequest(), timeout=TIMEOUT_S)

    def sizes(self) -> Sizes:
        status = self._status(StatusRequest(), timeout=TIMEOUT_S)
        database = self._server.data_dir / "member" / ("db" if self._server.kind is Kind.KVORUM else "snap")
        no_space = any("NOSPACE" in error for error in status.errors)
        return Sizes(status.dbSize, status.dbSizeInUse, disk_bytes(database), no_space)


def rounds(load: Load, keys: int, changed: int, count: int) -> Iterator[tuple[str, int, Sizes]]:
    """Yields each step's name, its number of rejected writes, and the resulting sizes."""
    yield "empty", 0, load.sizes()
    yield "filled", load.write(range(keys)), load.sizes()
    offset = 0
    for number in range(count):
        rejected = load.write((offset + i) % keys for i in range(changed))
        offset = (offset + changed) % keys
        load.compact()
        yield f"round {number + 1}", rejected, load.sizes()
    load.defragment()
    yield "defragmented", 0, load.sizes()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--live", type=int, default=200, metavar="MB", help="live data (default 200)")
    parser.add_argument("--changed", type=int, default=40, metavar="MB", help="overwritten per round (default 40)")
    parser.add_argument("--quota", type=int, default=512, metavar="MB", help="--quota-backend-bytes (default 512)")
    parser.add_argument("--value-bytes", type=int, default=10_000, help="size of a value (default 10000)")
    parser.add_argument("--rounds", type=int, default=12)
    args = parser.parse_args()
    keys, changed = args.live * MB // args.value_bytes, args.changed * MB // args.value_bytes
    flags = {"quota-backend-bytes": str(args.quota * MB)}
    with contextlib.ExitStack() as stack:
        steps = []
        for kind in Kind:
            load = Load(stack.enter_context(running(kind, flags)), args.value_bytes)
            stack.callback(load.close)
            steps.append(rounds(load, keys, changed, args.rounds))
        for both in zip(*steps, strict=True):
            for kind, (name, rejected, sizes) in zip(Kind, both, strict=True):
                print(f"{name:12}  {kind.value:9}  {sizes}" + (f"  {rejected} refused" if rejected else ""), flush=True)


if __name__ == "__main__":
    main()
