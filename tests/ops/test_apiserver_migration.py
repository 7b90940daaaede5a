"""A running kube-apiserver behind the gateway moves from etcd to kvorum, with mTLS. `pytest -s` prints the timings."""

import contextlib
import itertools
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loadtest.harness.launcher import Kind, wait_until
from loadtest.harness.proxies import running_gateway
from loadtest.harness.replicas import replica_command, running_replica
from loadtest.harness.secure_cluster import disposable_cluster
from tests.ops.config_maps import CONFIG_MAPS, TIMEOUT_S, Writer, resource_versions
from tests.ops.control_plane import MISSING, running_control_plane

pytestmark = [
    pytest.mark.live,
    pytest.mark.full,
    pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}"),
]

ROLES = "/apis/rbac.authorization.k8s.io/v1/clusterroles"


def test_resource_versions_and_a_watch_survive_the_migration(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        etcd = enter(disposable_cluster(Kind.ETCD, {}))
        replica = enter(running_replica(etcd, 3))
        tls = etcd.tls
        flags = {"cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
        flags["standby-endpoints"] = ",".join(replica.addresses)
        gateway = enter(running_gateway(Kind.KVORUM, etcd.addresses, flags))
        store = {"etcd-cafile": tls.ca, "etcd-certfile": tls.certificate, "etcd-keyfile": tls.key}
        store["etcd-servers"] = f"https://{gateway.address}"
        plane = enter(running_control_plane(tmp_path, store, "kube-apiserver"))
        roles = resource_versions(plane, ROLES)
        assert roles
        watch = enter(plane.request(f"{CONFIG_MAPS}?watch=true&resourceVersion=0"))

        writer = Writer(plane)
        stop_etcd = "kill -KILL " + " ".join(str(member.pid) for member in etcd.members)
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(writer.run)
            try:
                writer.wait_for(50)
                command = replica_command(replica, "cutover", f"--stop-source={stop_etcd}", source=etcd)
                subprocess.run(command, stdin=subprocess.DEVNULL, timeout=TIMEOUT_S, check=True)
                writer.wait_for(50)
            finally:
                writer.stop.set()
                writing.result()

        for member in etcd.members:
            member.wait_exited()
        for name, version in writer.versions.items():
            event = json.loads(watch.readline())
            assert event["type"] == "ADDED", event
            metadata = event["object"]["metadata"]
            assert (metadata["name"], metadata["resourceVersion"]) == (name, version)
        assert resource_versions(plane, CONFIG_MAPS) == writer.versions
        assert resource_versions(plane, ROLES) == roles
        # The API server may have served those lists from its cache.
        with replica.client(replica.addresses) as client:
            for prefix, expected in (("configmaps/kube-public", writer.versions), ("clusterroles", roles)):
                stored = client.scan(prefix=f"/registry/{prefix}/")
                assert {item.name.rpartition("/")[2]: str(item.mod_revision) for item in stored} == expected
        wait_until(lambda: plane.run_kubectl("get", "--raw=/readyz").stdout == "ok", "readiness", TIMEOUT_S)
        pause_s = max(after - before for before, after in itertools.pairwise(writer.times))
        print(f"{len(writer.versions)} writes, {writer.errors} failed attempts, longest pause {pause_s:.2f} s")
