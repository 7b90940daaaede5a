"""A small form of `make overload`."""

import json
import socket
import ssl
import subprocess
import sys
from collections import Counter
from contextlib import closing

import pytest

from kvorum.base.runtime.fd_limits import raise_fd_limit
from loadtest.generators import go_load
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import SecureCluster
from loadtest.overload import __main__ as program
from loadtest.overload.comparison import find_harm, fits
from loadtest.overload.loads import ARRIVALS, LOADS, Load, calls, mix
from loadtest.overload.ordinary import ORDINARY
from loadtest.overload.run import LOST_WRITE, Result, Settings, run_arrivals, run_load, stall_explains_lost_writes
from tests.waiting import DEADLINE_S

CASES = {"no quorum": (LOADS["no-quorum"], False), "puts": (LOADS["puts"], True), "mix": (mix(2), True)}


@pytest.mark.full
@pytest.mark.timed
@pytest.mark.parametrize(("load", "through_proxy"), CASES.values(), ids=CASES)
def test_servers_keep_their_limits_and_serve_the_quiet_client(load, through_proxy, go_modules):
    raise_fd_limit()
    small = load._replace(parts=tuple(part.scaled(0.5, 0.3) for part in load.parts))
    result = run_load(small, Settings(Kind.KVORUM, through_proxy, member_mib=512, proxy_mib=256))
    assert not result.violations
    assert result.peak_mib("member") > 80 and result.numbers["completed" if load.has_quorum else "failed"]


@pytest.mark.full
@pytest.mark.timed
def test_proxy_keeps_its_limit_while_lists_arrive_faster_than_it_serves_them(go_modules):
    result = run_arrivals(ARRIVALS["list-rate"], Settings(Kind.KVORUM, True, member_mib=512, proxy_mib=256), 2)
    assert result.numbers["completed"] and result.numbers["failed"]
    assert 0 < result.peak_mib("proxy") <= 256 and result.peak_mib("member") <= 512


@pytest.mark.full
@pytest.mark.timed
def test_ordinary_clients_finish_their_work_through_the_proxy_over_a_long_link(go_modules):
    kinds = [("put", {"watches": 2}), ("list", {"keys": 10}), ("lock", {})]
    parts = [calls(call, 2, repeats=3, timeout="20s", tracing=True, **flags) for call, flags in kinds]
    parts += [part._replace(load="python") for part in parts]
    load = Load("", tuple(parts), leader=2, has_passwords=True, round_trip_s=0.05)
    result = run_load(load, Settings(Kind.KVORUM, True, member_mib=512, proxy_mib=256))
    assert (result.errors, result.violations, result.numbers["completed"]) == ({}, [], 36)


@pytest.mark.full
@pytest.mark.timed
def test_result_records_the_stall_for_the_comparison(go_modules):
    result = run_load(Load("", (calls("put"),), size=1, stall_s=0.1), Settings(Kind.KVORUM, False))
    assert (result.stall_s, result.errors, result.numbers["completed"]) == (0.1, {}, 1)


@pytest.mark.full
@pytest.mark.timed
def test_quiet_client_waits_for_a_deletion_beyond_its_usual_timeout(go_modules, monkeypatch):
    monkeypatch.setattr("loadtest.overload.run.QUIET_TIMEOUT_S", 0)
    load = ORDINARY["mass-delete"]
    small = load._replace(parts=tuple(part.scaled(0.1, 0.02) for part in load.parts))
    result = run_load(small, Settings(Kind.KVORUM, False))
    assert (result.errors, result.violations) == ({}, [])
    assert result.delay_s == result.quiet["max_ms"] / 1000 > 0


@pytest.mark.full
@pytest.mark.live
@pytest.mark.parametrize("load", ["stalled", "stopped"])
def test_generator_reports_a_server_that_exits_before_it_creates_a_watch(load, go_modules, tmp_path):
    with closing(SecureCluster(tmp_path, {})) as cluster, socket.create_server(("127.0.0.1", 0)) as listener:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cluster.server_flags["cert-file"], cluster.server_flags["key-file"])
        context.set_alpn_protocols(["h2"])
        flags = {"load": load, "endpoint": f"127.0.0.1:{listener.getsockname()[1]}", **cluster.client_flags}
        command = [go_load.build("overload"), *(f"-{name}={value}" for name, value in flags.items())]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as generator:
            try:
                listener.settimeout(DEADLINE_S)
                with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
                    connection.settimeout(DEADLINE_S)
                    assert any(b"/load/" in chunk for chunk in iter(connection.recv, b"")), "the request has arrived"
                output = generator.communicate(timeout=DEADLINE_S)[0]
            finally:
                generator.kill()
    numbers = json.loads(output.splitlines()[-1])["numbers"]
    assert (numbers.get("completed", 0), numbers["failed"]) == (0, 1)


@pytest.mark.parametrize(("unfinished", "exit_code"), [(Kind.ETCD, 0), (Kind.KVORUM, 1)])
def test_unfinished_heavy_load_does_not_stop_the_others_and_only_kvorums_fails(
    unfinished, exit_code, monkeypatch, capsys
):
    kinds = []

    def run(_load, settings, *_duration):
        kinds.append(settings.kind)
        if settings.kind is unfinished:
            raise go_load.LoadFailed("a load has not finished")
        return Result()

    monkeypatch.setattr(program, "run_load", run)
    monkeypatch.setattr(program, "run_arrivals", run)
    monkeypatch.setattr(program, "raise_fd_limit", lambda: None)
    monkeypatch.setattr(go_load, "build", lambda _package: None)
    monkeypatch.setattr(sys, "argv", ["overload", "stalled", "put-rate", "--target=member"])
    assert program.main() == exit_code
    assert kinds == [Kind.KVORUM, Kind.ETCD] * 2
    assert capsys.readouterr().out.count("no result: a load has not finished") == 2


def run_of(outcome):
    """A run with this error, or one without errors that took this many seconds."""
    return Result(errors=Counter([outcome]), seconds=[1]) if isinstance(outcome, str) else Result(seconds=[outcome])


@pytest.mark.parametrize(
    ("old", "new", "harm"),
    [
        ([2], [4], []),
        ([0.1], [1.5], []),
        ([1, 1], ["rejected", "rejected"], ["rejected"]),
        ([1, 1, 1], ["rejected", 1, "rejected"], ["rejected"]),
        ([1, 1, 1], ["rejected", "reset", 1], []),
        (["timeout at port 1"], ["timeout at port 2"], []),
        ([1, "timeout"], ["timeout", "timeout"], []),
        ([2, 3, 2], [5, 5, 5], ["part 1 takes more than twice the time"]),
    ],
)
def test_harm_is_a_difference_in_two_of_three_runs(old, new, harm):
    runs = map(run_of, new)
    assert find_harm(lambda number: run_of(old[number]), lambda: next(runs)) == harm
    assert not list(runs)


@pytest.mark.parametrize(
    ("stall_s", "lost", "is_explained"), [(3, 1, True), (3, 20, True), (3, 21, False), (3, 0, False), (0.7, 1, False)]
)
def test_stall_with_an_election_explains_the_loss_of_at_most_the_writes_in_flight(stall_s, lost, is_explained):
    part = calls("put", 4, in_flight=5, repeats=8)
    text = "code = Unavailable desc = etcdserver: request timed out, possibly due to previous leader failure"[:90]
    errors = {text: lost, "rejected": 1}
    assert stall_explains_lost_writes(Load("", (part,), stall_s=stall_s), part, errors) == is_explained


SLOW = "part 1 takes more than twice the time"


@pytest.mark.parametrize(
    ("old_parts", "new_parts", "error", "seconds", "harm"),
    [
        (set(), {0}, LOST_WRITE, 15, []),
        (set(), {0}, LOST_WRITE, 16, [SLOW]),
        (set(), {1}, LOST_WRITE, 9, [SLOW]),
        ({0}, {0}, LOST_WRITE, 9, [SLOW]),
        (set(), {0}, "rejected", 8, ["rejected"]),
        (set(), set(), LOST_WRITE, 8, [LOST_WRITE]),
    ],
)
def test_election_excuses_only_its_lost_writes_and_their_timeout(old_parts, new_parts, error, seconds, harm):
    old = Result(seconds=[4, 4], parts_with_lost_writes=old_parts)
    new = Result(errors=Counter([error]), seconds=[seconds, 4], parts_with_lost_writes=new_parts)
    new.expected_errors[LOST_WRITE] = len(new_parts)
    assert find_harm(lambda _number: old, lambda: new) == harm


@pytest.mark.parametrize(
    ("stall_s", "old_s", "has_lost_writes", "max_s"),
    [
        (0, 0.5, False, 2),
        (3, 0.5, False, 5),
        (3, 0.99, False, 5),
        (0.7, 0.5, False, 2.7),
        (3, 0.5, True, 9),
        # In these, the baseline may have waited for the stall or for the election too.
        (0.7, 0.9, False, 2),
        (3, 1.0, False, 2),
        (3, 1.5, False, 3),
        (3, 3.5, False, 7),
    ],
)
def test_stall_extends_only_a_part_that_the_baseline_finished_without_waiting(stall_s, old_s, has_lost_writes, max_s):
    def harm(seconds):
        new = Result(seconds=[seconds], stall_s=stall_s, parts_with_lost_writes={0} if has_lost_writes else set())
        return find_harm(lambda _number: Result(seconds=[old_s], stall_s=stall_s), lambda: new)

    assert (harm(max_s - 0.01), harm(max_s + 0.01)) == ([], [SLOW])


@pytest.mark.parametrize(("old_s", "new_s", "slow_part"), [([0.5, 4], [4, 9], 2), ([4, 0.5], [9, 4], 1)])
def test_short_part_does_not_extend_the_other_parts(old_s, new_s, slow_part):
    old, new = Result(seconds=old_s, stall_s=3), Result(seconds=new_s, stall_s=3)
    assert find_harm(lambda _number: old, lambda: new) == [f"part {slow_part} takes more than twice the time"]


@pytest.mark.parametrize(("old_s", "new_s", "is_harm"), [(0, 0, False), (0.1, 2, False), (5, 9, False), (2, 5, True)])
def test_doubled_wait_of_the_quiet_client_is_harm(old_s, new_s, is_harm):
    harm = find_harm(lambda _number: Result(delay_s=old_s), lambda: Result(delay_s=new_s))
    assert harm == ["the quiet client waits more than twice as long"] * is_harm


@pytest.mark.parametrize(("limit_mib", "counts"), [(0, True), (512, False), (1024, True)])
def test_limit_counts_if_the_baseline_with_its_sockets_needs_at_most_60_percent(limit_mib, counts):
    baseline = Result(peaks={"member": {"front": 100}, "proxy": {"main": 300, "sockets": 10}})
    assert fits(baseline, Settings(Kind.KVORUM, True, limit_mib, limit_mib)) == counts
