"""Bursts on three members with mTLS and authentication, and the latency of a client's puts during them.

python -m loadtest.standalone.bursts leases 10000      leases that expire within one second
python -m loadtest.standalone.bursts delete 500000     one range delete under 21 watches of different ranges
"""

import argparse
import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

from kvorum import AsyncClient
from kvorum.client import api
from kvorum.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest, WatchCreateRequest
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, running_secure_cluster

TIMEOUT_S = 600
WATCHES = 21
TXN_PUTS = 100


def key(number: int) -> bytes:
    return b"burst/%08d" % number


async def for_each(numbers: Iterable[int], call: Callable[[int], Awaitable[object]], in_flight: int) -> None:
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await call(number)

    await asyncio.gather(*(work() for _ in range(in_flight)))


@asynccontextmanager
async def timed_puts(client: AsyncClient) -> AsyncIterator[None]:
    """Writes one key at a time during the block, and prints the latencies."""
    latencies_ms: list[float] = []
    done = asyncio.Event()

    async def write() -> None:
        while not (latencies_ms and done.is_set()):
            started = time.monotonic()
            await client.put("probe", "")
            latencies_ms.append(1000 * (time.monotonic() - started))
            await asyncio.sleep(0.01)

    writer = asyncio.create_task(write())
    yield
    done.set()
    await writer
    latencies_ms.sort()
    p50, p99 = (latencies_ms[len(latencies_ms) * percent // 100] for percent in (50, 99))
    print(f"{len(latencies_ms)} puts meanwhile: p50 {p50:.1f} ms, p99 {p99:.1f} ms, max {latencies_ms[-1]:.1f} ms")


async def expire_leases(client: AsyncClient, count: int) -> None:
    expiry = time.monotonic() + 8 + count / 2000

    async def grant(number: int) -> None:
        ttl_s = round(expiry - time.monotonic())
        if ttl_s < 2:
            raise TimeoutError("the leases could not be granted before their common expiry")
        await client.put(key(number), "", lease=await client.grant_lease(ttl_s))

    await for_each(range(count), grant, 128)
    while await client.count(prefix="burst/") == count:
        await asyncio.sleep(0.02)
    started = time.monotonic()
    async with timed_puts(client):
        while await client.count(prefix="burst/"):
            await asyncio.sleep(0.1)
    elapsed_s = time.monotonic() - started
    print(f"{count} leases revoked in {elapsed_s:.1f} s: {count / elapsed_s:.0f} a second")


async def delete_range(client: AsyncClient, count: int) -> None:
    async def fill(first: int) -> None:
        puts = [PutRequest(key=key(number), value=b"value") for number in range(first, min(count, first + TXN_PUTS))]
        await client.call(api.TXN, TxnRequest(success=[RequestOp(request_put=put) for put in puts]))

    async def receive(first: int) -> None:
        events = 0
        while events < count - first:
            events += len((await streams[first].next()).events)

    await for_each(range(0, count, TXN_PUTS), fill, 8)
    streams = [client.watch_replies(WatchCreateRequest(key=key(n), range_end=key(count))) for n in range(WATCHES)]
    await asyncio.gather(*(stream.open() for stream in streams))
    watches = asyncio.gather(*map(receive, range(WATCHES)))
    started = time.monotonic()
    (outcome,) = await asyncio.gather(client.delete(prefix="burst/"), return_exceptions=True)
    print(f"after {time.monotonic() - started:.1f} s: {outcome!r}")  # it may outlast the member's request timeout
    await watches
    print(f"after {time.monotonic() - started:.1f} s: {WATCHES} watches have all events")


CASES = {"leases": expire_leases, "delete": delete_range}


async def run(cluster: SecureCluster, case: str, count: int) -> None:
    client = AsyncClient(cluster.addresses, tls=cluster.tls, user="root", password=PASSWORD, timeout=TIMEOUT_S)
    async with client, asyncio.timeout(TIMEOUT_S):
        await CASES[case](client, count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("case", choices=CASES)
    parser.add_argument("count", type=int)
    parser.add_argument("--kind", type=Kind, default=Kind.KVORUM, help="kvorum, or reference for etcd")
    arguments = parser.parse_args()
    with running_secure_cluster({}, kind=arguments.kind) as cluster:
        asyncio.run(run(cluster, arguments.case, arguments.count))
        print("member restarts:", sum(member.ready_count() - 1 for member in cluster.members))


if __name__ == "__main__":
    main()
