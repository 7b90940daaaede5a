"""Every state of a data directory, against the manual's table (invariant 15)."""

from itertools import product

import pytest

from kvorum.node.eligibility import DiskState, Fence, FenceCause, Finding, Problem, decide
from kvorum.node.identity import MemberIdentity
from tests.node.identity_tables import documented_table

pytestmark = pytest.mark.slow

ID, OTHER = 0xA, 0xB
BOTH = (False, True)


def matching_rows(disk, problem):
    return {
        "empty": not (disk.identity or disk.has_wal or disk.has_store),
        "data without an identity": not disk.identity,
        "half moved by a repair": disk.was_discarding,
        "fenced as removed": Fence(FenceCause.REMOVED, ID) in disk.fences,
        "fenced otherwise": any(fence.member_id == ID for fence in disk.fences),
        "no WAL, and the ID may have voted": not disk.has_wal
        and (disk.candidate_id != ID or any(id_ == ID for _, id_ in disk.fences)),
        "damaged WAL": problem is Problem.WAL_DAMAGED,
        "damaged store beside a WAL": problem is Problem.STORE_DAMAGED and disk.has_wal,
        "damaged store": problem is Problem.STORE_DAMAGED,
        "at another address": problem is Problem.OTHER_ADDRESS,
        "no WAL yet": not disk.has_wal,
        "intact": True,
    }


@pytest.mark.parametrize(("has_join", "is_forced"), list(product(BOTH, BOTH)))
def test_every_disk_state_gets_the_documented_action(has_join, is_forced):
    table = documented_table("data directory")
    column = "with `--force-new-cluster`" if is_forced else "with `--join`" if has_join else "without"
    single = [Fence(*fields) for fields in product(FenceCause, (ID, OTHER))]
    fences = [(), *product(single, single)]
    identities = (None, MemberIdentity(ID, 7, True, ()))
    for *fields, problem in product(identities, BOTH, BOTH, (0, ID, OTHER), fences, BOTH, Problem):
        disk = DiskState(*fields)
        matches = matching_rows(disk, problem)
        assert list(matches) == list(table)
        expected = next(cells[column] for row, cells in table.items() if matches[row] and cells[column] != "next rows")
        verdict = decide(disk, Finding(problem, "text"), has_join=has_join, is_forced=is_forced)
        assert verdict.action.name == expected.upper().replace(" ", "_"), (disk, problem)
