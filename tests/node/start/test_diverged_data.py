"""With `InitialCorruptCheck`, a member whose data differs from the cluster's does not serve (MA34)."""

import orjson
import pytest

from loadtest.harness.cluster import call_json, running_cluster, status
from loadtest.harness.launcher import Kind, wait_until
from tests.node.corruption import alarms, corrupt_a_value, log_count
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PASSED = "initial corruption checking passed; no corruption"
GATE = {"feature-gates": "InitialCorruptCheck=true", "corrupt-check-time": "500ms"}


@pytest.mark.rotating
def test_initial_corrupt_check_stops_member_with_diverged_data() -> None:
    with running_cluster(Kind.KVORUM, 2, GATE) as cluster:
        first, second = cluster.members
        assert log_count(first, PASSED) == log_count(second, PASSED) == 0  # there was nothing to compare
        call_json(first.address, "/v3/kv/put", {"key": "aw==", "value": "dmFsdWU="}, timeout_s=DEADLINE_S)
        wait_until(lambda: status(second).revision == 2, "the other member to have it")
        first.stop()
        second.stop()
        cluster.start()  # no peer responds at first, which must not stop a member
        assert log_count(first, PASSED) == log_count(second, PASSED) == 1
        second.restart()
        assert log_count(second, PASSED) == 2
        second.stop()
        corrupt_a_value(second)
        second.launch()
        assert second.wait_exited() == 1
        *_, found, failed, last = [orjson.loads(line) for line in second.log_tail(5).splitlines()]
        assert found["msg"] == "found different hash values from remote peer"
        assert (failed["level"], failed["msg"]) == ("error", "checkInitialHashKV failed")
        assert (last["level"], last["msg"]) == ("fatal", "discovery failed")
        assert last["error"] == f"{found['local-member-id']} found data inconsistency with peers"
        # Without that check it serves, until the members compare their data while they run.
        second.flags["feature-gates"] = "InitialCorruptCheck=false"
        second.start()
        wait_until(lambda: bool(alarms(first)), "the alarm")
        assert [alarm["alarm"] for alarm in alarms(first)] == ["CORRUPT"]
