"""The same v2 command lines through kvorumctl and the real etcdctl, each at a server of its own."""

import re
import signal

import pytest

from loadtest.harness.launcher import Kind
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, OTHER_UNUSED_ADDRESS, UNUSED_ADDRESS
from tests.kvorum.ctl.v2.tools import Running, run_etcdctl, run_kvorumctl, scripted_server, secure_cluster
from tests.servers import start
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

KINDS = list(Kind)

KEYS = """
set /a 1
-o json set /a '<é "&>' --ttl 1000
-o extended set -ttl=1000 a 3
--output=extended get /a
-o json get -q a
--no-sync get --quorum=true /a
get /missing
get
set
set /stdin
get /stdin
set /empty ''
set -- /n -1
set /n -2
set '/x y+%3F?#/é' 'a=b&c;d'
ls -r '/x y+%3F?#'
set /n 2 --swap-with-value=-2
set /n 3 --swap-with-value 9 --swap-with-index 1
-o extended set /n 3 --swap-with-value 2
set /n/below 1
set / 1
mk /n 1
mk /d/x 1 --ttl 1000
mk /d/y
update /d/x 2
update /d/none 2
get /d
get /d/../d//x
ls /a
ls --sort
ls --sort -p /
ls -r --sort -p /d
ls /missing
-o extended ls /d
-o json ls --recursive --sort /d
mkdir /d
mkdir /m --ttl 1000
-o json mkdir /m2
-o extended setdir /m3
setdir /m3
setdir /empty
updatedir /missing
-o json rmdir /m3
rmdir /m2
rmdir /d
rmdir /stdin
rm /d
rm --dir /m
rm --with-value 9 /a
rm --with-index 1 /a
rm --with-value 3 /a
-o extended rm /n
rm /d/x
-o json rm -r /d
mk --in-order /q job
-o json mk --ttl 1000 --in-order /q job
watch
watch --after-index INDEX /a
watch --after-index INDEX -r /
-o extended watch --after-index INDEX -r /d
-o json watch --after-index INDEX /n
exec-watch /a
"""

USAGE = """
nope
help nope
member nope
get --bad a
--bad get a
ls -rp
set --ttl x a 1
ls --sort=maybe
--timeout x get a
--timeout
--ca-file /missing/ca.pem get a
--endpoints http://NOWHERE get a
--endpoints http://NOWHERE --no-sync set a 1
--endpoints http://NOWHERE user list
--endpoints http://NOWHERE cluster-health
--endpoints http://NOWHERE,URL set failover 1
--endpoints http://NOWHERE,URL --no-sync set failover 2
"""

ACCOUNTS = """
auth enable
user list
user list x
user add
user add root:pw
user add bob
user add eve:
user get bob
user get nobody
user list
user remove
user remove nobody
user grant bob
role add
role add a
role add a
role add root
role add b
role get nope
role get a
user grant bob --roles a --roles b
user grant bob --roles a
user get bob
user revoke bob --roles b
user revoke bob --roles b
user passwd bob
role list
role list x
role grant a
role grant a --path /x
role grant a --path x --rw
role grant a --path /x --read --write
role grant a --path /x --rw
role grant a --path /x --readwrite
role grant a --path '/r/*' --read
role grant a --path '/w/*' --write
role revoke a --path /y --rw
role grant nope --path /y --rw
role get a
role remove b
role remove b
role remove root
auth enable x
auth disable
auth enable
-u root:pw role revoke guest --path '/*' --rw
-u root:pw role get guest
user list
role get a
role add z
set /x 1
-u bob:typed set /x 1
-u bob get /x
-u bob:typed set /r/x 1
-u bob:wrong get /x
--username=root:pw user remove root
-u root:pw user remove bob
-u root:pw auth disable
"""

MEMBERS = """
member list
member list x
cluster-health
member add
member add a b
member remove
member remove 12
set /barrier 1
member update
member update 12 http://NOWHERE
set /barrier 2
member update ID http://NOWHERE_ELSE
set /barrier 3
member list
member add second http://NOWHERE
"""
"""etcd 3.5.1 responds to a membership change before its WAL sync ends, and drops another that arrives before then.
A write between them waits for that sync."""


@pytest.fixture(scope="module", params=KINDS, ids=lambda kind: kind.value)
def servers(request):
    with start(request.param, FLAGS) as one, start(request.param, FLAGS) as other:
        yield one, other


def run_script(tool, server, script):
    """Runs the script and yields each line's outcome, without server- and time-specific values."""
    url = f"http://{server.address}"
    with V2(server.address) as v2:
        index, id = v2.set("/start").index, v2.call("GET", "members").json["members"][0]["id"]
    names = {"NOWHERE_ELSE": OTHER_UNUSED_ADDRESS, "NOWHERE": UNUSED_ADDRESS, "URL": url, "INDEX": str(index), "ID": id}

    def relative(found):
        return f"+{int(found[0]) - index}" if int(found[0]) >= index else found[0]

    def normalise(text):
        text = re.sub(r'(?<=Index: )\d+|(?<=Index":)\d+|\d+(?=\][)\n])|\d{20}', relative, text)
        text = re.sub(r'(?<="expiration":")[^"]+|\b[0-9a-f]{13,16}\b', "#", text)
        text = re.sub(r'(?:(?<=TTL: )|(?<="ttl":))(9\d\d|1000)', "#", text)
        text = re.sub('(?<=INITIAL_CLUSTER=")[^"]*', lambda found: ",".join(sorted(found[0].split(","))), text)
        return text.replace(server.address, "CLIENT").replace(server.peer_address, "PEER")

    for line in script.strip().split("\n"):
        status, out, error = tool(url, re.sub("|".join(names), lambda found: names[found[0]], line), b"typed\n")
        out = "" if out.startswith("Incorrect Usage") else out  # etcdctl's help page
        error = re.sub(r"(?m)^(stty: |Run 'kvorumctl|The v3 commands).*\n", "", error)
        yield line, status, normalise(out), normalise(error)


def differences(first, second):
    return [pair for pair in zip(first, second, strict=True) if pair[0] != pair[1]]


@pytest.mark.full
@pytest.mark.parametrize("script", [KEYS, USAGE, ACCOUNTS], ids=["keys", "usage", "accounts"])
def test_v2_commands_give_same_output_as_etcdctl(servers, script):
    assert differences(run_script(run_kvorumctl, servers[0], script), run_script(run_etcdctl, servers[1], script)) == []


@pytest.mark.parametrize("line", ["get a", "--no-sync get a"])
def test_v2_total_timeout_gives_same_error_as_etcdctl(line):
    """etcdctl also uses this timeout for connecting. If it is too short for that, either timer may fire first."""
    with scripted_server(None, None, None) as (url, _):
        expected = run_etcdctl(url, f"--total-timeout 1s {line}")
        assert expected.error.endswith("context deadline exceeded\n")
        for timeout in ("1ns", "100ms"):
            assert run_kvorumctl(url, f"--total-timeout {timeout} {line}") == expected


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.value)
def test_v2_member_commands_give_same_output_as_etcdctl(kind):
    """The added member never starts, so these servers end without a quorum."""
    with start(kind, FLAGS) as one, start(kind, FLAGS) as other:
        first = list(run_script(run_kvorumctl, one, MEMBERS))
        assert differences(first, run_script(run_etcdctl, other, MEMBERS)) == []
        assert 'ETCD_NAME="second"' in first[-1][2]


@pytest.mark.full
def test_v2_etcdctl_prints_the_same_against_kvorum_and_etcd():
    script = KEYS.strip() + ACCOUNTS + MEMBERS.strip()
    with start(Kind.KVORUM, FLAGS) as one, start(Kind.ETCD, FLAGS) as other:
        for server in (one, other):  # the two start at different indexes, and `--with-index 1` must match neither
            assert run_etcdctl(f"http://{server.address}", "set /first 1").status == 0
        assert differences(run_script(run_etcdctl, one, script), run_script(run_etcdctl, other, script)) == []


SHOW = "sh -c 'echo $ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE $ETCD_WATCH_MODIFIED_INDEX' -r"


@pytest.mark.parametrize(
    "line",
    [
        "watch -f -r --after-index {} /w",
        f"exec-watch -r --after-index {{}} /w -- {SHOW}",
        f"exec-watch -r --after-index {{}} -- {SHOW} /w",
    ],
)
def test_v2_watch_forever_and_exec_watch_match_etcdctl(servers, tmp_path, line):
    url = f"http://{servers[0].address}"
    with V2(servers[0].address) as v2:
        line = line.format(v2.set("/start").index)
        v2.set("/w/a", "first")
        v2.call("POST", "keys/w", {"dir": "true"})
        with Running(KVORUMCTL, url, line, tmp_path / "a") as one, Running(ETCDCTL, url, line, tmp_path / "b") as other:
            for value in ("first", "second", "third"):
                if value != "first":
                    v2.set("/w/b", value)
                one.wait_for(value)
                other.wait_for(value)
            for running in (one, other):
                running.process.send_signal(signal.SIGINT)
                assert running.process.wait(DEADLINE_S) == 0
            assert (one.out, one.error) == (other.out, other.error)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.value)
@pytest.mark.full
@pytest.mark.timed  # `cluster-health` allows each member 1 s
def test_v2_commands_match_etcdctl_on_three_members_with_mtls_and_auth(kind, tmp_path):
    with secure_cluster(kind, tmp_path / "cluster", 3) as (cluster, urls, ca, client):
        files = {"CA_FILE": ca, "CERT_FILE": client.certificate, "KEY_FILE": client.key, "USERNAME": "root:pw"}
        variables = {f"ETCDCTL_{name}": str(value) for name, value in files.items()}
        endpoints = ",".join(urls)

        def run_both(line, status, **changes):
            one, other = (tool(endpoints, line, variables=variables | changes) for tool in (run_kvorumctl, run_etcdctl))
            assert (one.status, other.status, one.out) == (status, status, other.out), (one, other)
            return one

        for line in ("user add root:pw", "auth enable", "role revoke guest --path /* --rw", "set /k v"):
            assert run_kvorumctl(endpoints, line, variables=variables).status == 0
        assert run_both("get -q /k", 0).out == "v\n"
        assert run_both("member list", 0).out.count("isLeader=true") == 1
        assert run_both("cluster-health", 0).out.endswith("cluster is healthy\n")
        assert "110" in run_both("get /k", 4, ETCDCTL_USERNAME="root:wrong").error
        assert "certificate verify failed" in run_both("get /k", 4, ETCDCTL_CA_FILE="").error
        anonymous = variables | {"ETCDCTL_CERT_FILE": "", "ETCDCTL_KEY_FILE": ""}
        for tool in (run_kvorumctl, run_etcdctl):  # in TLS 1.3 the alert races with the connection's reset
            assert tool(endpoints, "get /k", variables=anonymous)[:2] in ((2, ""), (4, ""))

        cluster.members[0].stop()
        assert run_both("set /k w", 0).out == "w\n"
        assert run_both("cluster-health", 5).out.endswith("cluster is degraded\n")

        removed = re.search(r"(\w+): name=m1 ", run_both("member list", 0).out)[1]
        assert run_kvorumctl(endpoints, f"member remove {removed}", variables=variables).out.startswith(
            "Removed member"
        )
        assert "name=m1" not in run_kvorumctl(endpoints, "member list", variables=variables).out
