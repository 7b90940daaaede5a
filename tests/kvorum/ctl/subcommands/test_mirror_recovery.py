"""Which jumps of a source's revision stop a mirror."""

import pytest

from kvorum.ctl.subcommands.copying.mirror_recovery import may_have_lost_writes
from kvorum.pb.operator_pb2 import RevisionBump

G = 1_000_000_000
MIRRORED = 10


@pytest.mark.parametrize(
    ("current", "bumps", "is_lossy"),
    [
        pytest.param(5000, [], False, id="compaction"),
        pytest.param(G + 4, [], True, id="restore"),
        pytest.param(G + 11, [(10, G + 10)], False, id="survivor had every write"),
        pytest.param(G + 9, [(9, G + 9)], True, id="survivor lacked a write"),
        pytest.param(2 * G + 12, [(10, G + 10), (G + 12, 2 * G + 12)], False, id="two recoveries"),
        pytest.param(2 * G + 4, [(G + 4, 2 * G + 4)], True, id="restore, then recovery"),
        pytest.param(2 * G + 10, [(10, G + 10)], True, id="recovery, then forced promotion"),
        pytest.param(5000, [(2, 10)], False, id="earlier recovery"),
    ],
)
def test_only_a_jump_that_recorded_bumps_explain_is_safe(current, bumps, is_lossy):
    recorded = [RevisionBump(from_revision=start, to_revision=end) for start, end in bumps]
    assert may_have_lost_writes(MIRRORED, current, recorded) == is_lossy
