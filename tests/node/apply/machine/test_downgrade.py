"""What the log makes of a downgrade, and what its replies say (MA27 to MA32)."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.downgrade import execute_downgrade, validate_downgrade
from kvorum.pb.internal_pb2 import Publish
from kvorum.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse
from tests.node.apply.entries import MEMBER, MachineUnderTest, batch, founding, normal

ENABLE = DowngradeRequest(action=DowngradeRequest.ENABLE, version="3.6.0")
CANCEL = DowngradeRequest(action=DowngradeRequest.CANCEL)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineUnderTest]:
    opened = MachineUnderTest(tmp_path / "db")
    opened.execute(founding(), normal(batch(Publish(member_id=MEMBER, name="m1", version="3.7.0"))))
    yield opened
    opened.close()


def test_MA28_replies_name_the_version_that_the_cluster_had(machine: MachineUnderTest) -> None:
    membership = machine.membership
    said = []
    for request in (ENABLE, CANCEL, CANCEL):
        reply, _ = execute_downgrade(membership, request)
        said.append(DowngradeResponse.FromString(reply).version)
    assert said == ["3.7", "3.6", "3.7"]
    assert DowngradeResponse.FromString(validate_downgrade(membership, ENABLE)).version == "3.7"


def test_MA29_a_second_one_is_refused_and_changes_nothing(machine: MachineUnderTest) -> None:
    execute_downgrade(machine.membership, ENABLE)
    with pytest.raises(ApiError) as refusal:
        execute_downgrade(machine.membership, ENABLE)
    assert refusal.value.status == errors.DOWNGRADE_IN_PROCESS
    assert machine.membership.downgrade_target == "3.6.0"


def test_a_downgrade_under_way_is_found_after_a_start(machine: MachineUnderTest) -> None:
    machine.execute(normal(batch(ENABLE)))
    machine.reopen()
    assert (machine.membership.cluster_version, machine.membership.downgrade_target) == ("3.6.0", "3.6.0")
    machine.execute(normal(batch(CANCEL)))
    machine.reopen()
    assert (machine.membership.cluster_version, machine.membership.downgrade_target) == ("3.7.0", "")
