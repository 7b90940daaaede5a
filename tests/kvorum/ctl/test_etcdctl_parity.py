"""Runs the same command lines through kvorumctl and etcdctl, each against its own server. Output and exit code must be
equal.

The server chooses lease ids: `LEASE` stands for the id from the last grant.
"""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from loadtest.harness.launcher import Server
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, OTHER_UNUSED_ADDRESS, UNUSED_ADDRESS, comparable, run
from tests.member_changes import wait_for_previous_change
from tests.servers import start_etcd

pytestmark = [pytest.mark.live, pytest.mark.slow]

Line = str | tuple[str, str]

SESSION: dict[str, list[Line]] = {
    "keys": [
        "put a 1",
        "put a 2 --prev-kv",
        "put a 3 --prev-kv -w json",
        "put -w fields a 4",
        ("put from-stdin", "the value"),
        "put a",
        "put",
        "put a b --ignore-value",
        "put a --ignore-value --prev-kv",
        "put a --ignore-lease 5",
        "put absent --ignore-value",
        "put a x --lease=4d2",
        "put a x --lease=zz",
        "put a x --lease=0x12",
        "put -- -dash -v",
        "get a -w json",
        "get a -w fields",
        "get a -w table",
        "get a -w xml",
        "get none",
        "get none -w json",
        "get a --hex",
        "get a --print-value-only",
        "get a --print-value-only -w json",
        "get a --count-only",
        'get "" --prefix --count-only -w fields',
        'get "" --prefix --keys-only',
        "get a z",
        "get a --prefix --from-key",
        "get a b --prefix",
        "get",
        'get ""',
        "get a --order=up",
        "get a --order=descend --sort-by=VALUE",
        "get a --sort-by=foo",
        "get a --consistency=x",
        "get a --consistency=s",
        "get a --keys-only --count-only",
        "get a --rev=99999999",
        "get a --rev=-4",
        "get a --rev=x",
        "get a --nothing",
        'get --limit=1 "" --prefix -w json',
        "get a b c",
        "g a",
    ],
    "command lines": [
        "nothing",
        "lease bogus",
        "lease",
        "get a -x",
        "get a --write-out",
        "get a --hex=foo",
        "get a --command-timeout=5",
        "get a --command-timeout 5s",
    ],
    "deletes and compaction": [
        "del a",
        "del a",
        "put d1 1",
        "put d2 2",
        "put d3 3",
        "del d1 --prev-kv",
        "del d --prefix --prev-kv -w json",
        "del",
        "del a b c",
        "del a --prefix --from-key",
        "del a b --prefix",
        "del zzz --from-key -w fields",
        "compaction",
        "compaction x",
        "compaction 3",
        "compaction 3",
        "compaction 3 -w json",
        "compaction 9999999",
        "compaction 4 --physical",
        "compaction 1 2",
        "get a --rev=1",
    ],
    "leases": [
        "lease grant 100",
        "lease timetolive LEASE",
        "put lk1 1 --lease=LEASE",
        "lease timetolive LEASE --keys",
        "lease timetolive LEASE --keys -w json",
        "lease timetolive LEASE -w json",
        "lease timetolive LEASE --keys -w fields",
        "lease timetolive 1234",
        "lease timetolive 1234 -w json",
        "lease timetolive",
        "lease timetolive x",
        "lease keep-alive --once LEASE",
        "lease keep-alive --once LEASE -w json",
        "lease keep-alive --once LEASE -w fields",
        "lease keep-alive --once 1234",
        "lease keep-alive 1234",
        "lease keep-alive",
        "lease list",
        "lease list -w json",
        "lease list -w fields",
        "lease list -w table",
        "lease revoke LEASE",
        "lease revoke LEASE",
        "lease revoke",
        "lease revoke zz",
        "lease list -w json",
        "lease grant",
        "lease grant x",
        "lease grant 50 -w json",
        "lease grant 50 -w fields",
        "lease grant 999999999999",
    ],
    "transactions": [
        ("txn", 'val("a") = "1"\n\nput t1 "yes"\nget t1\n\nput t1 "no"\n\n'),
        ("txn", 'mod("none") > "0"\n\nput t1 x\n\nget t1\ndel t1 --prev-kv\n\n'),
        ("txn -w json", 'c("d1") = "0"\nver("d1") = "0"\n\nget "" --prefix\nput q \\x41\n\n\n'),
        ("txn -w fields", '\n\nput q "a b"\nget q\ndel q\n\n\n'),
        ("txn -i", "\n\nget a\n\nget b\n\n"),
        "txn",
        ("txn", "nonsense\n\n\n\n"),
        ("txn", 'ver("a") = "x"\n\n\n\n'),
        ("txn", 'VER("a") = "1"\n\n\n\n'),
        ("txn", "\nput\n\n\n"),
        ("txn", "\nwatch a\n\n\n"),
        ("txn", "\nput a 1\nput a 2\n\n\n"),
        ("txn", "\nget a --prefix --from-key\n\n\n"),
        "txn a",
        ("txn", '\nput k1 \'a\'\nput k2 "x\\x41\\101"\nput k3 un"quo"ted\n\n\n'),
        "get k --prefix",
        ("txn", '\nput k2 "\\q"\n\n\n'),
    ],
    "members": [
        "member list",
        "member list -w json",
        "member list -w fields",
        "member list -w table",
        "member list --hex",
        "member list --hex -w json",
        "member add",
        "member add x",
        f"member add x http://{UNUSED_ADDRESS}",
        f"member add x --peer-urls=http://{UNUSED_ADDRESS} --learner",
        "member list",
        "member list -w json",
        "member remove",
        "member remove zz",
        "member remove 7",
        "member update 7",
        f"member update 7 --peer-urls=http://{OTHER_UNUSED_ADDRESS}",
        "member promote 7",
    ],
    "endpoints": [
        "endpoint status -w json",
        "endpoint status -w fields",
        "endpoint status --cluster -w json",
        "endpoint health",
        "endpoint health -w json",
        "endpoint health -w fields",
        "endpoint health -w table",
        "endpoint health --cluster",
        "endpoint hashkv",
        "endpoint hashkv -w json",
        "endpoint hashkv -w fields",
        "endpoint hashkv -w table",
        "endpoint hashkv --rev=99",
        "endpoint hashkv -w protobuf",
    ],
    "maintenance": [
        "alarm list",
        "alarm list -w json",
        "alarm list -w fields",
        "alarm list x",
        "alarm disarm",
        "alarm disarm -w json",
        "defrag",
        "defrag --cluster",
        "defrag -w json",
        "move-leader",
        "move-leader x",
        "move-leader 7",
    ],
    "users and roles": [
        "user list",
        "user list x",
        "user add",
        "user add u1:p1",
        "user add u2 --new-user-password=pw",
        "user add u3 --no-password",
        ("user add u4 --interactive=false", "secret\n"),
        "user add u5 --new-user-password=",
        "user add u1:p1",
        "user add :x",
        "user list",
        "user list -w json",
        "user list -w fields",
        "user get u1",
        "user get u1 -w json",
        "user get none",
        "role add r1",
        "role add r1 -w json",
        "role add r2 -w fields",
        "role list",
        "role list -w json",
        "role list -w fields",
        "role get r1",
        "role grant-permission r1 read a",
        "role grant-permission r1 write b c",
        "role grant-permission r1 readwrite k --prefix",
        "role grant-permission r1 read z --from-key",
        'role grant-permission r1 read "" --prefix',
        'role grant-permission r1 read "" --from-key',
        "role grant-permission r1 read a b --prefix",
        "role grant-permission r1 read a b --from-key",
        "role grant-permission r1 read a --from-key --prefix",
        "role grant-permission r1 rd a",
        "role grant-permission r1 READ a1",
        "role grant-permission r1",
        "role get r1",
        "role get r1 -w json",
        "role get r1 -w fields",
        "role revoke-permission r1 a",
        "role revoke-permission r1 a",
        "role revoke-permission r1 b c",
        "role revoke-permission r1 k --prefix",
        "role revoke-permission r1 z --from-key",
        'role revoke-permission r1 "" --from-key',
        "role revoke-permission r1",
        "user grant-role u1 r1",
        "user grant-role u1 r2 -w json",
        "user grant-role u1 none",
        "user grant-role u1",
        "user get u1",
        "user get u1 --detail",
        "user get u1 --detail -w json",
        "user revoke-role u1 r1",
        "user revoke-role u1 r1",
        "user revoke-role u1",
        ("user passwd u1 --interactive=false", "new\n"),
        ("user passwd none --interactive=false", "new\n"),
        "user passwd",
        "user delete u1",
        "user delete u1",
        "user delete",
        "role delete r1",
        "role delete r1",
        "role get none",
        "auth status",
        "auth status -w json",
        "auth status -w fields",
        "auth enable",
        "user add root:pw",
        "auth enable",
        "auth status",
        "auth disable",
        "auth enable x",
    ],
}


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[Server, Server]]:
    with ExitStack() as stack:
        yield stack.enter_context(start_etcd()), stack.enter_context(start_etcd())


@pytest.mark.rotating
@pytest.mark.parametrize("name", SESSION)
def test_commands_give_same_output_and_exit_code_as_etcdctl(servers: tuple[Server, Server], name: str) -> None:
    leases = ["0", "0"]
    with ThreadPoolExecutor(2) as pool:
        for item in SESSION[name]:
            line, stdin = (item, "") if isinstance(item, str) else item
            if line.startswith("member "):
                for server in servers:
                    wait_for_previous_change(server)
            calls = [
                pool.submit(run, program, server, line.replace("LEASE", lease), stdin)
                for program, server, lease in zip((KVORUMCTL, ETCDCTL), servers, leases, strict=True)
            ]
            results = [call.result() for call in calls]
            for number, result in enumerate(results):
                granted = re.search(r"lease (\w+) granted", result.out)
                if granted is not None:
                    leases[number] = granted[1]
            ours, theirs = (comparable(result, server) for result, server in zip(results, servers, strict=True))
            assert ours == theirs, line
