"""A member notifies its fronts of a defragmentation if `StopGRPCServiceOnDefrag` is set (MA19)."""

from pathlib import Path

import pytest

from kvorum.node.links.frames import DEFRAGMENTING, HEADER_BYTES, Kind
from kvorum.node.links.requests import Op
from tests.node.apply.fakes import FRONT, reads_frame
from tests.node.apply.harness import ApplyUnderTest


@pytest.mark.parametrize(
    ("flags", "expected"), [(("--feature-gates=StopGRPCServiceOnDefrag=true",), [True, False]), ((), [])]
)
def test_fronts_are_notified_of_defrag_start_and_end_only_with_feature_gate(
    tmp_path: Path, flags: tuple[str, ...], expected: list[bool]
) -> None:
    apply = ApplyUnderTest(tmp_path, *flags)
    apply.become_leader()
    apply.run_once(reads_frame((Op.DEFRAGMENT, b"")))
    replies = apply.take_replies()
    while not replies:
        apply.run_once()
        replies = apply.take_replies()
    assert replies == [(0, 0, b"")]
    frames = apply.links.take(FRONT, Kind.DEFRAGMENTING)
    assert [DEFRAGMENTING.unpack_from(frame, HEADER_BYTES)[0] for frame in frames] == expected
    apply.close()
