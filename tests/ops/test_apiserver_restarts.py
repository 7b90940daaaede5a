"""A Kubernetes control plane is a tenant of two proxies, while each proxy and member restarts.

The API server serves a consistent list from its cache once the resource's watch has reported progress. After a restart,
it resumes the watches of quiet resources from compacted revisions, on the streams of all others.
"""

import contextlib
import re
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError

import pytest

from loadtest.harness.deployment import running_deployment, tenant
from loadtest.harness.launcher import wait_until
from tests.ops.config_maps import CONFIG_MAPS, TIMEOUT_S, Writer, resource_versions
from tests.ops.control_plane import MISSING, running_control_plane

pytestmark = [
    pytest.mark.live,
    pytest.mark.full,
    pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}"),
]

COMPACTION_INTERVAL = "5s"
QUIET = ("pods", "secrets", "services", "nodes", "namespaces", "serviceaccounts", "limitranges", "persistentvolumes")


def cached_lists(plane):
    """How many consistent lists the cache has served, without a fallback to the store."""
    with plane.request("/metrics") as response:
        lines = re.findall(
            r"^apiserver_watch_cache_consistent_read_total\{(.*)\} (\S+)", response.read().decode(), re.M
        )
    wanted = re.compile(f'fallback="false".*resource="({"|".join(QUIET)})".*success="true"')
    return sum(float(count) for labels, count in lines if wanted.search(labels))


def list_from_cache(plane, label):
    """Waits until one round of lists has needed no fallback, and prints its time."""

    def is_cached():
        before, started = cached_lists(plane), time.monotonic()
        for resource in QUIET:
            try:
                plane.request(f"/api/v1/{resource}").close()
            except HTTPError as error:
                with error:  # a cache whose watch was compacted lists its resource again
                    assert b"storage is (re)initializing" in error.read()
                return False
        print(f"{label}: {len(QUIET)} lists in {time.monotonic() - started:.2f} s")
        return cached_lists(plane) >= before + len(QUIET)

    wait_until(is_cached, f"lists from the cache {label}", TIMEOUT_S)


def test_lists_come_from_the_cache_after_each_restart(tmp_path):
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        deployment = enter(running_deployment(1, 3))
        deployment.write_file([tenant("plane")])
        deployment.run(0, "create", "plane", "--quota=1GiB")
        proxies = [enter(deployment.proxy()) for _ in range(2)]
        tls = deployment.tls("plane")
        store = {"etcd-cafile": tls.ca, "etcd-certfile": tls.certificate, "etcd-keyfile": tls.key}
        store["etcd-servers"] = ",".join(f"https://{proxy.address}" for proxy in proxies)
        plane = enter(running_control_plane(tmp_path, store | {"etcd-compaction-interval": COMPACTION_INTERVAL}))

        def wait_for_compaction():
            with deployment.client(proxies[0], "plane") as client:
                revision = client.status(proxies[0].address).revision
                wait_until(lambda: client.hash_keys(proxies[0].address)[1] >= revision, "a compaction", 3 * TIMEOUT_S)

        writer = Writer(plane)
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(writer.run)
            try:
                list_from_cache(plane, "at first")
                for number, server in enumerate((*proxies, *deployment.clusters[0].members)):
                    wait_for_compaction()
                    server.restart()
                    writer.wait_for(20)
                    list_from_cache(plane, f"after restart {number + 1} ({server.name})")
            finally:
                writer.stop.set()
                writing.result()
        assert resource_versions(plane, CONFIG_MAPS).items() >= writer.versions.items()
