"""`etcd_mvcc_delete_total` counts operations, as in etcd."""

import re
from urllib.request import urlopen

import pytest

from kvorum import Client
from loadtest.harness.launcher import Kind, running
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.slow


@pytest.mark.live
@pytest.mark.parametrize("kind", Kind)
def test_deletion_counts_once_and_a_revocation_once_per_key(kind):
    def total():
        with urlopen(f"http://{server.address}/metrics") as page:
            return float(re.search(rb"^etcd_mvcc_delete_total (.*)", page.read(), re.MULTILINE)[1])

    with running(kind, {}) as server, Client(server.address, timeout=DEADLINE_S) as db:
        lease = db.grant_lease(600)
        for number in range(10):
            db.put(f"plain/{number}", "v")
            db.put(f"leased/{number}", "v", lease=lease)
        db.delete("plain/0")
        db.delete("missing")
        db.delete(prefix="plain/")
        db.revoke_lease(lease)
        wait_for(lambda: total() == 3 + 10)
