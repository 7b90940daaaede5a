"""Maintenance.Downgrade at the front: version parsing, and request routing."""

import pytest

from kvorum import errors
from kvorum.node.front.services.maintenance import UNKNOWN_METHOD, parse_target_version
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.requests import BATCH, LINEARIZABLE, READ, RECORD, Op
from kvorum.pb.rpc_pb2 import DowngradeRequest
from tests.node.front.services.harness import Front

VALIDATE, ENABLE, CANCEL = DowngradeRequest.VALIDATE, DowngradeRequest.ENABLE, DowngradeRequest.CANCEL


@pytest.mark.parametrize(
    ("version", "target"),
    [
        ("3.6", "3.6.0"),
        ("3.6.9", "3.6.0"),
        ("03.06.1", "3.6.0"),
        ("0.0", "0.0.0"),
        ("3.6.0-rc.1+build.7", "3.6.0"),
        *dict.fromkeys(
            (
                "",
                "3",
                "3.",
                "3.6.",
                "3.6.1.2",
                "v3.6",
                " 3.6",
                "3.6\n",
                "-3.6.0",
                "3.6-rc1",
                "3.6.0-a_b",
                "3.six",
                "\u0663.6",
            )
        ).items(),
        ("9" * 5000 + ".6", None),
    ],
)
def test_MA26_downgrade_target_is_normalized_to_major_minor(version: str, target: str | None) -> None:
    assert parse_target_version(version) == target


@pytest.mark.parametrize("action", [VALIDATE, ENABLE])
def test_MA26_malformed_downgrade_version_is_rejected(action: DowngradeRequest.DowngradeAction) -> None:
    front = Front()
    request = DowngradeRequest(action=action, version="3")
    assert front.call("Maintenance/Downgrade", request) == [tuple(errors.WRONG_DOWNGRADE_VERSION_FORMAT)]
    assert front.sent == []


def test_MA31_unknown_downgrade_action_is_rejected() -> None:
    front = Front()
    assert front.call("Maintenance/Downgrade", b"\x08\x09") == [tuple(UNKNOWN_METHOD)]
    assert front.sent == []


def test_downgrade_validate_is_read_but_enable_and_cancel_are_proposed() -> None:
    front = Front()
    assert front.call("Maintenance/Downgrade", DowngradeRequest(action=VALIDATE, version="3.6.4")) == []
    ((process, kind, payload),) = front.sent
    assert (process, kind) == (Process.APPLY, Kind.READS)
    assert READ.unpack_from(payload)[1:3] == (Op.DOWNGRADE_VALIDATE, LINEARIZABLE)
    assert DowngradeRequest.FromString(payload[READ.size :]).version == "3.6.0"
    for request, logged in (
        (DowngradeRequest(action=ENABLE, version="3.6"), DowngradeRequest(action=ENABLE, version="3.6.0")),
        (DowngradeRequest(action=CANCEL), DowngradeRequest(action=CANCEL)),
    ):
        front.sent.clear()
        assert front.call("Maintenance/Downgrade", request) == []
        ((process, kind, payload),) = front.sent
        assert (process, kind) == (Process.RAFT, Kind.PROPOSALS)
        assert RECORD.unpack_from(payload, BATCH.size)[1] == Op.DOWNGRADE
        assert DowngradeRequest.FromString(payload[BATCH.size + RECORD.size :]) == logged
