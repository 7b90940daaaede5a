"""Commands against a three-member cluster that loses one member, and then its quorum."""

import pytest

from tests.clients.etcdctl import DIAL_TIMEOUT
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, run
from tests.servers import start_etcd_cluster
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster():
    with start_etcd_cluster() as cluster:
        yield cluster


def run_at_all_members(cluster, line, program=KVORUMCTL):
    """Runs a command with the endpoints of all members."""
    all_running = len(cluster.running) == len(cluster.members)  # otherwise a command may wait for the dial timeout
    flags = f"--endpoints={','.join(cluster.addresses)} {DIAL_TIMEOUT if all_running else ''}"
    return run(program, cluster.members[0], f"{flags} {line}")


@pytest.mark.parametrize(
    "line",
    [
        "member add m4 --peer-urls=127.0.0.1:1",
        "member add m4 --peer-urls=http://127.0.0.1:1/x",
        "member update 7 --peer-urls=http://127.0.0.1:1,m4",
    ],
)
def test_member_add_and_update_reject_invalid_peer_urls_like_etcdctl(cluster, line):
    ours, theirs = (run_at_all_members(cluster, line, program) for program in (KVORUMCTL, ETCDCTL))
    assert ours == theirs
    assert ours.status == 1


def test_wrong_password_fails_cluster_commands_like_etcdctl_and_top_needs_no_role(cluster):
    """A failed login is reported once. A user without permissions can still run `top`."""
    for line in (
        "user add root:rp",
        "user add u:up",
        "role add root",
        "user grant-role root root",
        "auth enable",
    ):
        assert run_at_all_members(cluster, line, ETCDCTL).status == 0
    for line in ("defrag", "endpoint status", "endpoint hashkv", "endpoint health", "alarm disarm", "member list"):
        ours, theirs = (
            run_at_all_members(cluster, f"{line} --user=root:wrong", program) for program in (KVORUMCTL, ETCDCTL)
        )
        assert (ours.status, ours.out, ours.error) == (theirs.status, theirs.out, theirs.error), line
    roles = [
        line.split()[2] for line in run_at_all_members(cluster, "top --interval=10ms --user=u:up").out.splitlines()[1:]
    ]
    assert sorted(roles) == ["follower", "follower", "leader"]
    assert run_at_all_members(cluster, "auth disable --user=root:rp").status == 0


def test_endpoint_commands_report_live_members_and_exit_1_when_one_is_down(cluster):
    cluster.members[0].stop()
    leader = cluster.wait_for_leader()
    (follower,) = (result.member_id for name, result in cluster.statuses(DEADLINE_S).items() if name != leader.name)
    result = run_at_all_members(cluster, f"move-leader {follower:x}")
    assert result[::2] == (0, ""), result
    assert result.out.endswith(f" to {follower:x}\n")
    for line in ("defrag", "endpoint status", "endpoint hashkv"):
        result = run_at_all_members(cluster, line)
        assert (result.status, result.out.count("\n")) == (1, 2), line
    roles = [line.split()[2] for line in run_at_all_members(cluster, "top --interval=10ms").out.splitlines()[1:]]
    assert sorted(roles) == ["follower", "leader", "lost"]


def test_without_quorum_member_list_and_top_work_but_put_fails(cluster):
    """The survivor's local information is still shown, and so is its rejection.

    The others are killed, because a leader that stops gracefully transfers leadership to the survivor.
    """
    leader = cluster.wait_for_leader()
    survivor = next(member for member in cluster.running if member is not leader)
    for member in cluster.running:
        if member is not survivor:
            member.kill()
    assert run_at_all_members(cluster, "member list --consistency=s").out.count("started") == 3
    roles = [line.split()[2] for line in run_at_all_members(cluster, "top --interval=10ms").out.splitlines()[1:]]
    assert sorted(roles) == ["follower", "lost", "lost"]
    result = run_at_all_members(cluster, "put a 1 --command-timeout=1s")
    assert (result.status, result.out) == (1, "")
    assert "no leader" in result.error or "deadline" in result.error
