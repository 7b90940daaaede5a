"""A kube-apiserver stores large objects through a proxy, with small memory limits."""

import base64
import json
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import disposable_cluster
from tests.ops.control_plane import MISSING, running_control_plane

pytestmark = [
    pytest.mark.full,
    pytest.mark.timed,
    pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}"),
]

SECRETS = "/api/v1/namespaces/default/secrets"
COUNT, WRITERS = 300, 150
REJECTION = re.compile("too many requests|memory-limit|code = (ResourceExhausted|OutOfRange|Unavailable)")


def test_apiserver_stores_and_reloads_300_secrets_of_1_mb_without_a_rejection(tmp_path):
    data = {"value": base64.b64encode(os.urandom(1_000_000)).decode()}
    with (
        disposable_cluster(Kind.KVORUM, {"memory-limit": "512MiB"}) as cluster,
        cluster.proxy({"memory-limit": "256MiB"}) as proxy,
    ):
        tls = cluster.tls
        store = {"etcd-cafile": tls.ca, "etcd-certfile": tls.certificate, "etcd-keyfile": tls.key}
        store["etcd-servers"] = f"https://{proxy.address}"
        with running_control_plane(tmp_path, store, "kube-apiserver") as plane, ThreadPoolExecutor(WRITERS) as pool:
            secrets = [{"metadata": {"name": f"s{number}"}, "data": data} for number in range(COUNT)]
            list(pool.map(lambda secret: len(plane.request(SECRETS, secret).read()), secrets))
            # The restart fills the watch cache with a list of all of them.
            plane.stop()
            plane.start("kube-apiserver")
            with plane.request(f"{SECRETS}?limit=1") as response:
                assert json.load(response)["metadata"]["remainingItemCount"] == COUNT - 1
            log = plane.log_path("kube-apiserver").read_text()
    assert not [line for line in log.splitlines() if REJECTION.search(line)]
