"""Two kube-apiservers are tenants of one proxy, with mTLS and an operator login."""

import contextlib
import itertools
import json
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


def test_tenant_compacts_and_moves_while_another_exceeds_its_quota(tmp_path):
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        deployment = enter(running_deployment(2, 3))
        deployment.write_file([tenant("moving"), tenant("full")])
        proxy = enter(deployment.proxy())

        def start(name, quota, compaction):
            deployment.run(0, "create", name, f"--quota={quota}")
            tls = deployment.tls(name)
            store = {"etcd-cafile": tls.ca, "etcd-certfile": tls.certificate, "etcd-keyfile": tls.key}
            store |= {"etcd-servers": f"https://{proxy.address}", "etcd-compaction-interval": compaction}
            (tmp_path / name).mkdir()
            return enter(running_control_plane(tmp_path / name, store, "kube-apiserver"))

        def compacted(name):
            with deployment.client(proxy, name) as client:
                return client.hash_keys(proxy.address)[1]

        moving, full = start("moving", "1GiB", "5s"), start("full", "8MiB", "1h")
        watch = enter(moving.request(f"{CONFIG_MAPS}?watch=true&resourceVersion=0"))
        writer = Writer(moving)
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(writer.run)
            try:
                wait_until(lambda: compacted("moving") > 0, "a compaction", TIMEOUT_S)
                assert compacted("full") <= 0
                with pytest.raises(HTTPError) as rejection:
                    for number in range(40):
                        full.request(
                            CONFIG_MAPS, {"metadata": {"name": f"c{number}"}, "data": {"a": "x" * 500_000}}
                        ).close()
                with rejection.value as response:
                    assert b"database space exceeded" in response.read()
                writer.wait_for(50)
                deployment.run(0, "move", "moving", "--freeze-timeout=30s", to=1)
                writer.wait_for(50)
            finally:
                writer.stop.set()
                writing.result()
        for name, version in writer.versions.items():
            metadata = json.loads(watch.readline())["object"]["metadata"]
            assert (metadata["name"], metadata["resourceVersion"]) == (name, version)
        assert resource_versions(moving, CONFIG_MAPS) == writer.versions
        assert writer.errors == 0
        pause_s = max(after - before for before, after in itertools.pairwise(writer.times))
        print(f"{len(writer.versions)} writes, longest pause {pause_s:.2f} s")
