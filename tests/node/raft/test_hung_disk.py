"""A WAL sync that does not return: leadership, memory and reporting."""

import time
from contextlib import closing

import pytest

from kvorum.node.raft import writer
from kvorum.node.raft.disk_watchdog import DiskWatchdog
from kvorum.node.raft.wal.activity import DiskActivity
from tests.node.apply.fakes import LogCapture
from tests.node.raft.driver_group import MEMBERS, A, B, C, Group, data, proposal


@pytest.fixture
def group(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "FAST_SYNC_S", 0.0)  # every sync runs in the thread
    with closing(Group(tmp_path)) as group:
        group.elect(A)
        yield group


def hang(group, *members):
    for member in MEMBERS:
        group[member].disk_thread.hangs = member in members


def test_leader_with_hung_disk_transfers_leadership_and_proposals_commit(group):
    hang(group, A)
    for number in (1, 2):
        group[B].propose(proposal(first=number))
        group.settle()
    group.tick(15)
    assert group.leader() in (B, C)
    assert len(data(group[B].entries())) == 2
    assert data(group[A].entries()) == []
    hang(group)
    group.tick(5)
    assert len(data(group[A].entries())) == 2


@pytest.mark.slow
@pytest.mark.parametrize("hung", [(B,), (A, B), (B, C), MEMBERS])
def test_leader_stays_if_transfer_would_not_avoid_hung_disks(group, hung):
    term, _ = group[A].driver.term_and_commit
    hang(group, *hung)
    group[A].propose(proposal())
    group.tick(50)
    hang(group, *{A} & set(hung))  # the leader's disk recovers last
    group.tick(5)
    hang(group)
    group.tick(20)
    assert (group.leader(), group[A].driver.term_and_commit[0]) == (A, term)
    assert len(data(group[A].entries())) == 1


@pytest.mark.slow
def test_follower_with_hung_disk_retains_bounded_number_of_responses(group):
    hang(group, B)
    group[A].propose(proposal())
    group.tick(400)
    assert len(group[B].driver._writer._responses) < 2 * writer.MAX_RESPONSES
    hang(group)
    group.tick()
    assert len(data(group[B].entries())) == 1


def test_watchdog_reports_ongoing_disk_stall():
    activity, log, beats = DiskActivity(), LogCapture(), []
    watchdog = DiskWatchdog(activity, log.logger, beats.append)

    def fdatasync():
        started_s, _ = activity.oldest()
        for elapsed_s, lines in ((1, 0), (3, 1), (4, 1), (9, 2)):
            watchdog.check(started_s + elapsed_s)
            assert len(log.lines) == lines
        return watchdog.stall_error(started_s + 9)

    assert activity.call(fdatasync) == "WAL fdatasync has been blocked for 9.0 s"
    watchdog.check(time.monotonic() + 10)
    assert log.has("WAL disk has recovered")
    assert len(beats) == 3, "without a stall, a hung event loop must stay visible to the supervisor"
