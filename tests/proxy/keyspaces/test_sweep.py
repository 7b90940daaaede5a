"""A keyspace takes little of a worker's memory, which is freed without the garbage collector."""

import asyncio
import gc
import tracemalloc
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import PUT
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.shared import open_shared, remove_unmapped
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.keyspaces import routes, service
from kvorum.proxy.keyspaces.backend import Backend
from kvorum.proxy.keyspaces.cluster import PollState
from kvorum.proxy.tenants.routing import Copy, Route
from kvorum.proxy.watch.hub import WatchHub
from tests.fakes import pool_on


def test_shared_cache_file_is_removed_only_when_no_worker_maps_it(tmp_path):
    path = tmp_path / "seen-1"
    workers = [open_shared(path, index, 2) for index in range(2)]
    while workers:
        remove_unmapped([path])
        assert path.exists()
        workers.pop()
    remove_unmapped([path, path])
    assert not path.exists()


@pytest.mark.slow
def test_recreating_a_keyspace_many_times_leaks_bounded_objects_and_files(tmp_path):
    async def recreate():
        config = Mock(workers=2, serializable_ordering=False, endpoints=())
        callers = Mock(resolve_or_wait=lambda *_: SimpleNamespace(keyspace="a"))
        operator, pools = Mock(), Pools(pool_on())
        keyspaces = service.KeyspaceService(
            config, 0, str(tmp_path), operator, None, callers, Mock(), pools, Mock(), Mock(), None
        )
        cluster = keyspaces.connections.clusters["c"] = Mock(poll_state=PollState.SUCCEEDED, copies={}, budget=None)
        loop = asyncio.get_running_loop()
        cluster.time_slices = TimeSlices(loop.call_soon, loop.time)
        keyspaces.dispatcher._find(None, None, False)
        for lineage in range(1, routes.SWEEP_BACKENDS + 11):
            cluster.copies["a"] = [Copy(Route("c", 1, lineage, lineage, 1), CatalogEntry.ACTIVE, 1)]
            keyspaces.routes.update()
            await asyncio.sleep(0)
        return sum(isinstance(obj, WatchHub) for obj in gc.get_objects()) - before

    gc.collect()
    before = sum(isinstance(obj, WatchHub) for obj in gc.get_objects())
    gc.disable()
    try:
        assert asyncio.run(recreate()) == 2  # with that of the default keyspace
    finally:
        gc.enable()
    assert 1 <= len(list(tmp_path.glob("seen-*"))) <= 10


def test_backend_of_a_keyspace_is_small():
    """A worker may have thousands, and its memory limit does not count them."""

    async def bytes_per_backend():
        upstream, callers, pools = Mock(), Mock(), Pools(pool_on())
        slices = TimeSlices(Mock(), Mock())
        tracemalloc.start()
        try:
            backends = [
                Backend(upstream, callers, RangeCache(), None, pools, TimeShare(slices), ordered=False)
                for _ in range(100)
            ]
            assert all(callable(backend.unary[PUT]) for backend in backends)
            return tracemalloc.get_traced_memory()[0] / len(backends)
        finally:
            tracemalloc.stop()

    assert asyncio.run(bytes_per_backend()) < 16 << 10
