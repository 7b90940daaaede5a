"""Applying downgrade requests, and their responses (MA27 to MA32)."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.downgrade import execute_downgrade, validate_downgrade
from kvorum.pb.internal_pb2 import Publish
from kvorum.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse
from tests.node.apply.entries import MEMBER, MachineUnderTest, batch, bootstrap_entry, normal_entry

ENABLE = DowngradeRequest(action=DowngradeRequest.ENABLE, version="3.6.0")
CANCEL = DowngradeRequest(action=DowngradeRequest.CANCEL)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineUnderTest]:
    opened = MachineUnderTest(tmp_path / "db")
    opened.execute(bootstrap_entry(), normal_entry(batch(Publish(member_id=MEMBER, name="m1", version="3.7.0"))))
    yield opened
    opened.close()


def test_MA28_downgrade_response_has_previous_cluster_version(machine: MachineUnderTest) -> None:
    membership = machine.membership
    versions = []
    for request in (ENABLE, CANCEL, CANCEL):
        reply, _ = execute_downgrade(membership, request)
        versions.append(DowngradeResponse.FromString(reply).version)
    assert versions == ["3.7", "3.6", "3.7"]
    assert DowngradeResponse.FromString(validate_downgrade(membership, ENABLE)).version == "3.7"


def test_MA29_second_downgrade_enable_is_rejected(machine: MachineUnderTest) -> None:
    execute_downgrade(machine.membership, ENABLE)
    with pytest.raises(ApiError) as raised:
        execute_downgrade(machine.membership, ENABLE)
    assert raised.value.status == errors.DOWNGRADE_IN_PROCESS
    assert machine.membership.downgrade_target == "3.6.0"


def test_downgrade_state_survives_restart(machine: MachineUnderTest) -> None:
    machine.execute(normal_entry(batch(ENABLE)))
    machine.reopen()
    assert (machine.membership.cluster_version, machine.membership.downgrade_target) == ("3.6.0", "3.6.0")
    machine.execute(normal_entry(batch(CANCEL)))
    machine.reopen()
    assert (machine.membership.cluster_version, machine.membership.downgrade_target) == ("3.7.0", "")
