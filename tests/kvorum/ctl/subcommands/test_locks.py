"""`lock` and `elect` interoperate with those of etcdctl."""

import sys

import pytest

from kvorum import Client
from loadtest.harness.launcher import wait_until
from loadtest.harness.processes import is_alive
from tests.clients.etcdctl import RunningCommand
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, run
from tests.servers import start_etcd
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def server():
    with start_etcd() as server:
        yield server


def keys(server, prefix):
    with Client(server.address, timeout=DEADLINE_S) as db:
        return [item.name for item in db.scan(prefix=prefix)]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(KVORUMCTL, ETCDCTL), (ETCDCTL, KVORUMCTL)])
def test_lock_is_handed_over_between_kvorumctl_and_etcdctl(server, first, second):
    with RunningCommand(server, "lock", "deploy", program=first) as holder:
        (held,) = holder.wait_lines(2).split()
        with RunningCommand(server, "lock", "deploy", program=second) as waiter:
            wait_for(lambda: len(keys(server, "deploy/")) >= 2)
            assert waiter.out == ""
            assert holder.interrupt() == 0
            (next_key,) = waiter.wait_lines(2).split()
            assert keys(server, "deploy/") == [next_key]
            assert next_key != held
            assert waiter.interrupt() == 0
    assert keys(server, "deploy/") == []


@pytest.mark.slow
def test_interrupted_lock_waiter_removes_its_key(server):
    with RunningCommand(server, "lock", "busy", program=KVORUMCTL) as holder:
        (held,) = holder.wait_lines(2).split()
        with RunningCommand(server, "lock", "busy", program=KVORUMCTL) as waiter:
            wait_for(lambda: len(keys(server, "busy/")) >= 2)
            assert waiter.interrupt() == 1
            assert keys(server, "busy/") == [held]


@pytest.mark.slow
def test_lock_runs_program_with_lock_variables_and_returns_its_exit_code(server):
    line = "lock job -- sh -c 'echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; exit 7'"
    ours, theirs = (run(program, server, line) for program in (KVORUMCTL, ETCDCTL))
    assert (ours.status, ours.error) == (theirs.status, theirs.error) == (7, "Error: exit status 7")
    key, revision = ours.out.split()
    assert key.startswith("job/")
    assert int(revision) < int(theirs.out.split()[1])
    assert (
        run(KVORUMCTL, server, "lock job /does/not/exist").status
        == run(ETCDCTL, server, "lock job /does/not/exist").status
    )
    assert keys(server, "job/") == []


@pytest.mark.slow
def test_lock_exits_1_when_its_key_is_deleted_or_lease_revoked(server):
    with RunningCommand(server, "lock", "taken", program=KVORUMCTL) as holder:
        (held,) = holder.wait_lines(2).split()
        with RunningCommand(server, "lock", "taken", program=KVORUMCTL) as waiter:
            wait_for(lambda: len(keys(server, "taken/")) >= 2)
            (waiter_key,) = set(keys(server, "taken/")) - {held}
            run(ETCDCTL, server, f"del {waiter_key}")
            assert waiter.wait_exited() == 1
            assert keys(server, "taken/") == [held]
        lease = run(ETCDCTL, server, f"get {held} -w json").out.partition('"lease":')[2].partition("}")[0]
        run(ETCDCTL, server, f"lease revoke {int(lease):x}")
        assert holder.wait_exited() == 1


@pytest.mark.slow
def test_lock_without_a_program_outlives_its_key_like_etcdctl(server):
    for program in (KVORUMCTL, ETCDCTL):
        with RunningCommand(server, "lock", "unwatched", program=program) as holder:
            run(ETCDCTL, server, f"del {holder.wait_lines(2).strip()}")
            assert holder.interrupt() == 0


@pytest.mark.slow
def test_watch_does_not_import_asyncio(server):
    """Importing asyncio would take longer than everything else that it does before waiting."""
    run(ETCDCTL, server, "put b 1")
    program = [sys.executable, "-X", "importtime", "-m", "kvorum.ctl.command"]
    with RunningCommand(server, "watch", "b", "--rev=1", program=program) as running:
        running.wait_lines(2)
        running.interrupt()
    loaded = running.errors
    assert "kvorum.ctl.session" in loaded
    assert "asyncio" not in loaded


@pytest.mark.slow
def test_elect_listen_follows_leadership_from_etcdctl_to_kvorumctl(server):
    with RunningCommand(server, "elect", "-l", "office", program=KVORUMCTL) as observer:
        with RunningCommand(server, "elect", "office", "one", program=ETCDCTL) as first:
            assert first.wait_lines(2) == observer.wait_lines(2)
            with RunningCommand(server, "elect", "office", "two", program=KVORUMCTL) as second:
                wait_for(lambda: len(keys(server, "office/")) >= 2)
                assert first.interrupt() == 0
                assert observer.wait_lines(4).endswith(second.wait_lines(2))
                assert second.out.endswith("\ntwo\n")
                assert second.interrupt() == 0
        assert observer.interrupt() == 0
    assert keys(server, "office/") == []


@pytest.mark.parametrize("line", ["lock", "elect", "elect a", "elect a b c", "elect -l a b"])
def test_lock_and_elect_reject_bad_arguments_like_etcdctl(server, line):
    ours, theirs = (run(program, server, line) for program in (KVORUMCTL, ETCDCTL))
    assert (ours.status, ours.error) == (theirs.status, theirs.error)


def test_losing_the_lock_is_reported_while_the_program_runs(server, tmp_path):
    script = f"echo $ETCD_LOCK_KEY; until [ -e {tmp_path}/end ]; do sleep 0.02; done; echo finished"
    with (
        Client(server.address, timeout=DEADLINE_S) as db,
        RunningCommand(server, "lock", "--ttl=600", "warned", "--", "sh", "-c", script, program=KVORUMCTL) as holder,
    ):
        try:
            db.revoke_lease(db.get(holder.wait_lines(1).strip()).lease)
            wait_until(lambda: "the lock was lost" in holder.errors, "the warning")
        finally:
            (tmp_path / "end").touch()
        assert holder.wait_exited() == 1
        assert holder.wait_lines(2).endswith("finished\n")


@pytest.mark.slow
@pytest.mark.parametrize(("setup", "outcome"), [(":", "Terminated"), ("trap '' TERM", "Killed")])
def test_terminate_on_loss_sends_sigterm_then_sigkill(server, setup, outcome):
    script = f"{setup}; echo $ETCD_LOCK_KEY; exec sleep 60"
    with RunningCommand(
        server, "lock", "--terminate-on-loss", "ended", "--", "sh", "-c", script, program=KVORUMCTL
    ) as holder:
        run(ETCDCTL, server, f"del {holder.wait_lines(1)}")
        assert holder.wait_exited() == 1
    assert "the lock was lost; terminating the program" in holder.errors
    assert f"signal: {outcome}" in holder.errors


@pytest.mark.slow
def test_terminate_on_loss_also_kills_child_processes(server):
    script = "sleep 60 & echo $ETCD_LOCK_KEY $!; wait"
    with RunningCommand(
        server, "lock", "--terminate-on-loss", "group", "--", "sh", "-c", script, program=KVORUMCTL
    ) as holder:
        key, pid = holder.wait_lines(1).split()
        run(ETCDCTL, server, f"del {key}")
        wait_until(lambda: not is_alive(int(pid)), "the program's child to exit")
        assert holder.wait_exited() == 1


@pytest.mark.timed
def test_terminate_on_loss_stops_the_program_when_the_server_hangs(server):
    arguments = ("lock", "--ttl=2", "--terminate-on-loss", "cut", "--", "sh", "-c", "echo; exec sleep 60")
    with RunningCommand(server, *arguments, program=KVORUMCTL) as holder:
        holder.wait_lines(1)
        server.suspend()
        try:
            assert holder.wait_exited() == 1
        finally:
            server.resume()
    assert "signal: Terminated" in holder.errors
