"""A cluster is re-created on the same URLs, one member at a time."""

import pytest

from loadtest.harness.cluster import call_json
from loadtest.harness.launcher import wait_until
from tests.servers import start_kvorum_cluster

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.rotating
def test_wiping_members_one_by_one_with_new_token_forms_new_cluster():
    with start_kvorum_cluster() as cluster:
        old = call_json(cluster.addresses[0], "/v3/kv/put", {"key": "aw=="}, 30)["header"]["cluster_id"]
        for member in cluster.members:
            member.kill()
            member.wipe()
            member.log_path.unlink()
            member.flags["initial-cluster-token"] = "second"
            member.launch()
            wait_until(
                lambda member=member: member.is_ready() or member.log_records("serving peer traffic"), "its start"
            )
        cluster.start()
        replies = [call_json(address, "/v3/kv/range", {"key": "aw=="}, 30) for address in cluster.addresses]
        (new,) = {reply["header"]["cluster_id"] for reply in replies}
        assert new != old
        assert not any("kvs" in reply for reply in replies)
