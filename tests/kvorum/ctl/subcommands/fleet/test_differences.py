"""The diff of a dry run is exact, unless that would take quadratic time."""

from pathlib import Path

import pytest

from kvorum.ctl.subcommands.fleet.differences import differences
from kvorum.ctl.subcommands.fleet.targets import ITSELF

LINES = 20_000


@pytest.mark.parametrize(("changed", "removed"), [({7, 15_000}, 2), (range(0, LINES, 2), LINES)], ids=["few", "many"])
def test_large_file_is_shown_as_replaced_only_if_it_has_many_changes(changed, removed):
    old = b"".join(b"%d\n" % number for number in range(LINES))
    new = b"".join(b"%d%b\n" % (number, b"x" * (number in changed)) for number in range(LINES))
    lines = list(differences(Path("f"), {ITSELF: old}, {ITSELF: new}))[2:]
    assert [sum(line.startswith(sign) for line in lines) for sign in "-+"] == [removed, removed]
