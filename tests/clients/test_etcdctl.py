"""Every etcdctl subcommand that applies to a single member gives the same output with kvorum as with etcd.

Each scenario is a list of command lines run in order against both servers, which get no other requests, so that even
revisions agree. The server chooses lease ids: `LEASE` in a line stands for the id that the scenario's grant returned.
"""

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
)
from loadtest.harness.launcher import Server, etcd_tool, wait_until
from tests.calls import Api
from tests.clients.etcdctl import RunningCommand, normalize, run
from tests.servers import start_etcd, start_kvorum

pytestmark = pytest.mark.live


class ServerPair(NamedTuple):
    kvorum: Server
    etcd: Server


def current_revision(server: Server) -> int:
    with Api(server.address) as api:
        return int(api(RangeRequest(key=b"any")).header.revision)


@pytest.fixture(scope="module")
def pairs() -> Iterator[list[tuple[ExitStack, ServerPair]]]:
    """The pair in use, if any, and the stack that closes it."""
    pairs: list[tuple[ExitStack, ServerPair]] = []
    yield pairs
    for stack, _ in pairs:
        stack.close()


@pytest.fixture
def servers(pairs: list[tuple[ExitStack, ServerPair]]) -> ServerPair:
    """Both servers at the same revision; new ones if a failed test has left them at different revisions."""
    if pairs and current_revision(pairs[0][1].kvorum) != current_revision(pairs[0][1].etcd):
        pairs.pop()[0].close()
    if not pairs:
        with ExitStack() as stack:
            pair = ServerPair(stack.enter_context(start_kvorum()), stack.enter_context(start_etcd()))
            pairs.append((stack.pop_all(), pair))
    return pairs[0][1]


@pytest.mark.full
def test_check_datascale_passes_and_leaves_no_keys(servers: ServerPair) -> None:
    """It writes 10,000 keys, reads how much memory that took off the metrics, and leaves none behind."""
    for server in servers:
        result = run(server, "check", "datascale", timeout_s=300.0)
        assert result.status == 0
        assert re.search(r"PASS: Approximate system memory used : -?[\d.]+ MB\.\s*$", result.out)
        assert run(server, "get", "/etcdctl-check-datascale/", "--prefix", "--keys-only").out == ""


SCENARIOS: dict[str, list[str | tuple[str, str]]] = {
    "put": [
        "put a 1",
        "put a 2 --prev-kv",
        "put a 3 --prev-kv -w json",
        "put -w fields a 4",
        ("put from-stdin", "the value"),
        "put a",
        "put",
        "put a --ignore-value",
        "put a --ignore-lease 5",
        "put absent --ignore-value",
        "put a x --lease=4d2",
        "put -- -dash -v",
        "get a -w json",
    ],
    "get": [
        *(f"put get/{name} {value}" for name, value in zip("caebd", "35142", strict=True)),
        "put get/c 9",
        "get get/a",
        "get get/nothing",
        "get get/a --print-value-only",
        "get get/a --hex",
        "get get/a -w json",
        "get get/a -w fields",
        "get get/ --prefix",
        "get get/ --prefix --keys-only",
        "get get/ --prefix --count-only -w fields",
        "get get/ --prefix --limit 2",
        "get get/ --prefix --limit 2 -w json",
        "get get/b get/d",
        "get get/d --from-key --limit 2",
        "get get/ --prefix --order=DESCEND",
        "get get/ --prefix --sort-by=VALUE --order=ASCEND",
        "get get/ --prefix --sort-by=MODIFY --order=DESCEND --limit=3",
        "get get/ --prefix --sort-by=CREATE",
        "get get/ --prefix --sort-by=VERSION --order=DESCEND --limit=1",
        "get get/a --consistency=s",
        "get get/c --rev=2",
        "get get/c --rev=99999999",
        "get",
        "get ''",
    ],
    "del": [
        *(f"put del/{name} {name}" for name in "abcdef"),
        "del del/a",
        "del del/a",
        "del del/b --prev-kv",
        "del del/c del/e",
        "del del/ --prefix --prev-kv -w json",
        "del del/zzz --from-key -w fields",
        "get del/ --prefix --count-only -w fields",
    ],
    "txn": [
        "put txn/a 1",
        ("txn", 'value("txn/a") = "1"\n\nput txn/b "yes"\nget txn/a\n\nput txn/b "no"\n\n'),
        ("txn", 'mod("txn/none") > "0"\n\nput txn/b "yes"\n\nget txn/b\ndel txn/a --prev-kv\n\n'),
        ("txn -w json", 'create("txn/b") > "0"\nversion("txn/b") = "1"\n\nget txn/ --prefix\n\n\n'),
        ("txn", 'lease("txn/b") = "0"\n\nput txn/c "1"\n\n\n'),
        ("txn", '\n\nput txn/c "1"\nput txn/c "2"\n\n\n'),
        ("txn --interactive", 'value("txn/b") = "yes"\n\nget txn/b\n\nget txn/c\n\n'),
        "get txn/ --prefix",
    ],
    "lease": [
        "lease grant 600",
        "lease timetolive LEASE",
        "put lease/a 1 --lease=LEASE",
        "put lease/b 1 --lease=LEASE",
        "lease timetolive LEASE --keys",
        "lease keep-alive --once LEASE",
        "lease keep-alive --once 4d2",
        "lease list",
        "get lease/ --prefix --keys-only",
        "lease revoke LEASE",
        "lease revoke LEASE",
        "lease timetolive LEASE",
        "get lease/ --prefix --keys-only",
        "lease list",
        "lease grant 99999999999",
    ],
    "compaction": [
        "put compaction/a 1",
        "put compaction/a 2",
        "compaction 3",
        "compaction 3",
        "compaction 4 --physical",
        "compaction 9999999",
        "get compaction/a --rev=3",
        "watch compaction/a --rev=2",
    ],
    "maintenance": [
        "put maintenance/a 1",
        # Drops the rows that have a lease's id, which is each server's own, and those of `check datascale`.
        "compaction NOW --physical --command-timeout=60s",
        "put maintenance/a 2",
        "defrag",
        "endpoint health",
        "endpoint health -w json",
        "endpoint health -w table",
        "endpoint hashkv",
        "endpoint hashkv -w json",
        "endpoint hashkv -w table",
        "endpoint hashkv --rev 99999999",
        "member list",
        "member list -w json",
        "member list -w table",
        "member list -w fields",
        "member remove 1",
        "member promote 1",
        "alarm list",
        "alarm disarm",
        "move-leader 1",
        "version",
    ],
}


def expand_arguments(line: str, server: Server, lease: str) -> list[str]:
    """The arguments, with LEASE and NOW (the current revision) filled in."""
    if "NOW" in line:
        line = line.replace("NOW", str(current_revision(server)))
    return shlex.split(line.replace("LEASE", lease))


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_output_matches_etcd(servers: ServerPair, name: str) -> None:
    leases = ["", ""]
    for step in SCENARIOS[name]:
        line, stdin = step if isinstance(step, tuple) else (step, "")
        results = [
            run(server, *expand_arguments(line, server, lease), stdin=stdin)
            for server, lease in zip(servers, leases, strict=True)
        ]
        if line.startswith("lease grant"):
            leases = [found[1] if (found := re.search(r"lease ([0-9a-f]+) ", result.out)) else "" for result in results]
        ours, theirs = (
            (result.status, normalize(result.out, server).replace("#s", "#"), normalize(result.error, server))
            for result, server in zip(results, servers, strict=True)
        )
        assert ours == theirs, line


@pytest.mark.slow
def test_endpoint_status_works_in_every_output_format(servers: ServerPair) -> None:
    for server in servers:
        (status,) = json.loads(run(server, "endpoint", "status", "-w", "json").out)
        assert status["Endpoint"] == server.address
        assert status["Status"]["leader"] == status["Status"]["header"]["member_id"]
        for form in ("simple", "table", "fields"):
            result = run(server, "endpoint", "status", "-w", form)
            assert (result.status, result.error) == (0, "")
            assert f"{status['Status']['leader']:x}" in result.out or str(status["Status"]["leader"]) in result.out
        assert run(server, "endpoint", "status", "--cluster").status == 0


WATCHES = {
    "key": "watch w/a --rev={revision}",
    "prefix": "watch w/ --prefix --rev={revision}",
    "prev-kv": "watch w/ --prefix --prev-kv --rev={revision}",
    "range": "watch w/a w/c --rev={revision}",
    "json": "watch w/ --prefix --prev-kv -w json --rev={revision}",
    "fields": "watch w/ --prefix -w fields --rev={revision}",
    "command": "watch w/ --prefix --rev={revision} -- sh -c 'echo $ETCD_WATCH_KEY $ETCD_WATCH_VALUE'",
    "progress": "watch w/ --prefix --progress-notify --rev={revision}",
}
DELETE_ALL = DeleteRangeRequest(key=b"w/", range_end=b"w0")
WRITES = [
    PutRequest(key=b"w/a", value=b"1"),
    PutRequest(key=b"w/b", value=b"2"),
    PutRequest(key=b"w/c", value=b"3"),
    PutRequest(key=b"w/a", value=b"4"),
    DeleteRangeRequest(key=b"w/b"),
    DELETE_ALL,
    PutRequest(key=b"w/a", value=b"end"),
]
END = re.compile("end|ZW5k")  # as text, and as JSON has it


def parse_events(name: str, out: str) -> list[object]:
    """The printed events without their headers: how many events share a header depends on timing."""
    lines = out.splitlines()
    if (
        name == "command"
    ):  # it runs after all events of a reply were printed, so the order of lines depends on timing too
        return [*sorted(lines)]
    if name == "json":
        return [event for line in lines for event in json.loads(line)["Events"]]
    header = ('"ClusterID"', '"MemberID"', '"Revision"', '"RaftTerm"')
    return [line for line in lines if line and not line.startswith(header)]


@pytest.mark.slow
@pytest.mark.parametrize("name", [*WATCHES, "interactive"])
def test_watch_output_matches_etcd(servers: ServerPair, name: str) -> None:
    received = []
    for server in servers:
        with Api(server.address) as api:
            api(DELETE_ALL)  # else the first event's previous value might be taken for the end
        line = WATCHES.get(name, "watch -i").format(revision=current_revision(server) + 1)
        with RunningCommand(server, *shlex.split(line)) as watcher, Api(server.address) as api:
            if name == "interactive":
                watcher.write(f"watch w/ --prefix --rev={current_revision(server) + 1}\n")
            for write in WRITES:
                api(write)
            expected_markers = 2 if name == "command" else 1  # the event, and the command's output for it
            wait_until(
                lambda watcher=watcher, expected_markers=expected_markers: (
                    len(END.findall(watcher.out)) >= expected_markers
                ),
                "the last event",
            )  # type: ignore[misc]
            if name == "fields":  # each line is a write of its own, and one follows the value
                wait_until(lambda watcher=watcher: '"end"\n"Lease" : 0\n' in watcher.out, "its last line")
        received.append(parse_events(name, watcher.out))
    assert received[0] == received[1]
    assert len(received[0]) >= 7


@pytest.mark.slow
def test_lease_keep_alive_until_interrupted(servers: ServerPair) -> None:
    for server in servers:
        lease = run(server, "lease", "grant", "60").out.split()[1]
        with RunningCommand(server, "lease", "keep-alive", lease) as renewing:
            assert renewing.wait_lines(1) == f"lease {lease} keepalived with TTL(60)\n"
            renewing.interrupt()
        assert run(server, "lease", "revoke", lease).status == 0


@pytest.mark.slow
def test_lock_runs_its_command_and_is_exclusive(servers: ServerPair) -> None:
    for server in servers:
        result = run(server, "lock", "mutex", "--", "sh", "-c", "echo $ETCD_LOCK_KEY")
        assert (result.status, result.out.startswith("mutex/")) == (0, True)
        with RunningCommand(server, "lock", "mutex") as holder:
            held = holder.wait_lines(1).strip()
            with RunningCommand(server, "lock", "mutex") as waiter:
                with Api(server.address) as api:
                    queue = RangeRequest(key=b"mutex/", range_end=b"mutex0", count_only=True)
                    wait_until(lambda api=api, queue=queue: api(queue).count == 2, "the second to queue")  # type: ignore[misc]
                assert waiter.out == ""
                holder.interrupt()
                assert waiter.wait_lines(1).strip() not in ("", held)
                waiter.interrupt()


@pytest.mark.slow
def test_elect_hands_over_leadership_and_listener_sees_it(servers: ServerPair) -> None:
    for server in servers:
        with RunningCommand(server, "elect", "boss", "first") as leader:
            key, value = leader.wait_lines(2).splitlines()
            assert (key.startswith("boss/"), value) == (True, "first")
            with RunningCommand(server, "elect", "-l", "boss") as listener:
                assert listener.wait_lines(2).splitlines()[:2] == [key, "first"]
                with RunningCommand(server, "elect", "boss", "second") as next_leader:
                    leader.interrupt()
                    assert next_leader.wait_lines(2).splitlines()[1] == "second"
                    assert listener.wait_lines(4).splitlines()[3] == "second"
                    next_leader.interrupt()  # The expiry of its lease would change the revision during a later test.


@pytest.mark.smoke
def test_make_mirror_copies_existing_keys_and_later_changes(servers: ServerPair) -> None:
    for server in servers:
        run(server, "put", "source/a", "1")
        with (
            RunningCommand(server, "make-mirror", "--prefix", "source/", "--dest-prefix", "copy/", server.address),
            Api(server.address) as api,
        ):

            def copied(api: Api = api) -> dict[bytes, bytes]:
                found = api(RangeRequest(key=b"copy/", range_end=b"copy0")).kvs
                return {kv.key: kv.value for kv in found}

            wait_until(lambda copied=copied: copied() == {b"copy/a": b"1"}, "the first copy")  # type: ignore[misc]
            run(server, "put", "source/b", "2")
            run(server, "del", "source/a")
            wait_until(lambda copied=copied: copied() == {b"copy/b": b"2"}, "the changes")  # type: ignore[misc]


@pytest.mark.slow
def test_saved_snapshot_passes_etcdutl_status_and_restore(servers: ServerPair, tmp_path: Path) -> None:
    for side, server in enumerate(servers):
        keys = 30
        with Api(server.address) as api:
            for number in range(keys):
                api(PutRequest(key=b"snapshot/%d" % number, value=b"x" * 1000))
        file = tmp_path / f"{side}.db"
        assert run(server, "snapshot", "save", str(file)).status == 0
        status = json.loads(
            subprocess.run(
                [etcd_tool("etcdutl"), "snapshot", "status", file, "-w", "json"], capture_output=True, check=True
            ).stdout
        )
        assert status["revision"] == current_revision(server)
        assert status["totalKey"] >= keys
        restored = tmp_path / f"{side}.restored"
        restore = [str(etcd_tool("etcdutl")), "snapshot", "restore", str(file), "--data-dir", str(restored)]
        assert subprocess.run(restore, capture_output=True, check=False).returncode == 0
        assert (restored / "member" / "snap" / "db").stat().st_size > 0


@pytest.mark.slow
def test_protobuf_output_parses_as_the_response(servers: ServerPair) -> None:
    for server in servers:
        put = run(server, "put", "protobuf", "1", "-w", "protobuf").out.encode(errors="surrogateescape")
        got = run(server, "get", "protobuf", "-w", "protobuf").out.encode(errors="surrogateescape")
        (kv,) = RangeResponse.FromString(got).kvs
        assert (kv.value, kv.mod_revision) == (b"1", PutResponse.FromString(put).header.revision)


@pytest.mark.slow
def test_large_value_round_trips(servers: ServerPair) -> None:
    for server in servers:
        large = "x" * 100_000
        assert run(server, "put", "large", stdin=large).status == 0
        assert run(server, "get", "large", "--print-value-only").out == large + "\n"


@pytest.mark.slow
def test_lease_granted_by_etcdctl_is_visible_over_grpc(servers: ServerPair) -> None:
    for server in servers:
        lease = run(server, "lease", "grant", "600").out.split()[1]
        with Api(server.address) as api:
            assert api(LeaseTimeToLiveRequest(ID=int(lease, 16))).grantedTTL == 600
        run(server, "lease", "revoke", lease)
