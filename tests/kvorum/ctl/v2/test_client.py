"""Failover, watch resumption, settings and the places where kvorumctl deliberately differs from the v2 etcdctl."""

import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from kvorum.cli.commands import Invocation, load_handler
from kvorum.cli.go_flags import parse_command_line
from kvorum.ctl.v2.client import MAYBE_APPLIED, Client, ClientSettings, parse_url_endpoint
from kvorum.ctl.v2.commands import ALIASES, ROOT
from kvorum.ctl.v2.responses import V2Error
from kvorum.ctl.v2.session import Session, flag_or_env
from kvorum.net.srv import SrvRecord
from tests.clients.etcdctl import TIMEOUT_S
from tests.kvorum.ctl.side_by_side import NOWHERE, OURS
from tests.kvorum.ctl.test_commands import every
from tests.kvorum.ctl.v2.tools import Running, ours, reply, scripted, theirs, variables_for
from tests.servers import start_kvorum
from tests.v2 import FLAGS, V2

CLOSED = f"http://{NOWHERE}"
EVENT = reply(200, b'{"action":"set","node":{"key":"/k","value":"v","modifiedIndex":50}}')
OPENED = b"HTTP/1.1 200 OK\r\nX-Etcd-Index: 41\r\nTransfer-Encoding: chunked\r\n\r\n"
CLEARED = reply(400, b'{"errorCode":401,"message":"cleared","index":5000}')
FAILURES = {
    "hang-up": b"",
    "silence": None,
    "truncated": EVENT[:-5],
    "timeout": reply(500, b'{"errorCode":300,"cause":"etcdserver: request timed out"}'),
    "proxy": reply(502, b"no"),
}


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("line", ["set k v", "mk --in-order k v", "rm k", "user add u:p"])
def test_a_write_in_doubt_is_not_repeated(failure, line):
    timeout = "100ms" if failure == "silence" else "30s"
    with scripted(FAILURES[failure]) as (first, _), scripted(EVENT) as (second, seen):
        said = ours(f"{first},{second}", f"--no-sync --timeout {timeout} --total-timeout 0 {line}")
    assert (said.status, seen) == (1 if "user" in line else 4, [])
    assert said.error.endswith(f"{MAYBE_APPLIED}\n")


@pytest.mark.parametrize(("failure", "line"), [*((failure, "get k") for failure in FAILURES), ("silence", "watch k")])
def test_a_read_fails_over(failure, line):
    with scripted(FAILURES[failure]) as (first, _), scripted(EVENT) as (second, _):
        timeout = "3s" if failure == "silence" else "30s"
        assert ours(f"{first},{second}", f"--no-sync --timeout {timeout} --total-timeout 0 {line}") == (0, "v\n", "")


def test_a_write_goes_to_the_member_that_responded():
    with scripted() as (silent, unasked), scripted() as (first, _), scripted(EVENT) as (advertised, seen):
        listing = b'{"members":[{"clientURLs":["%b"]},{"clientURLs":["%b"]}]}' % (CLOSED.encode(), advertised.encode())
        with scripted(reply(200, listing)) as (given, asked):
            assert ours(f"{first},{given},{silent}", "set k v") == (0, "v\n", "")
    assert (asked, seen, unasked) == (["GET /v2/members"], ["PUT /v2/keys/k"], [])


def test_the_cause_of_a_server_error_is_shown():
    with scripted(FAILURES["timeout"]) as (url, _):
        assert "etcdserver: request timed out" in ours(url, "--no-sync set k v").error


@pytest.mark.parametrize(
    "body", [b"404 page not found", b"[]", b"{}", b'{"node":{"value":1}}', b'{"node":{"nodes":[1]}}', b"[" * 5000]
)
def test_a_malformed_response_is_an_error(body):
    with scripted(reply(200, body)) as (url, _):
        said = ours(url, "--no-sync ls")
    assert said.status == 4
    assert said.error.startswith("Error:  client: response is invalid json")


def test_a_response_has_a_limit():
    with scripted(EVENT) as (url, _), pytest.raises(V2Error, match="larger than 10 bytes"):
        Client(ClientSettings((parse_url_endpoint(url),), None, response_bytes=10)).keys("GET", "k")


def positions(requests):
    return [int(re.search(r"waitIndex=(\d+)", request)[1]) for request in requests]


@pytest.mark.parametrize("end", [b"", b"0\r\n\r\n", b'9\r\n{"act'])
def test_a_watch_resumes_at_the_index_where_it_began(end):
    with scripted(OPENED + end, b"") as (first, before), scripted(EVENT) as (second, after):
        assert ours(f"{first},{second}", "--no-sync watch k") == (0, "v\n", "")
    assert positions(before + after) == [0, 42, 42]


def test_a_watch_that_cannot_resume_says_so():
    with scripted(OPENED, CLEARED, EVENT, CLEARED) as (url, seen):
        said = ours(url, "--no-sync watch -f k")
    assert (said.status, said.out, positions(seen)) == (4, "v\n", [0, 42, 0, 51])
    assert re.fullmatch("Warning: events may have been missed.*\nError:  401: cleared.*\n", said.error)


def test_a_watch_gives_up_after_the_total_timeout():
    with scripted(OPENED) as (url, seen):
        said = ours(url, "--no-sync --total-timeout 1ms watch k")
    assert (said.status, set(positions(seen))) == (4, {0, 42})


def test_a_program_that_cannot_start():
    with scripted(EVENT) as (url, _):
        said = ours(url, "--no-sync exec-watch k -- /missing/program")
    assert said == (1, "", "cannot start the program for index 50: /missing/program: no such file or directory\n")


def test_a_watch_outlives_a_restart_and_a_directory_ttl_can_change(tmp_path):
    with start_kvorum(FLAGS) as server:
        url = f"http://{server.address}"
        with Running(OURS, url, "--debug --total-timeout 0 watch -f k", tmp_path) as watch:
            watch.wait_for("watching from index")
            server.restart()
            with V2(server.address) as v2:
                for value in "abc":
                    v2.set("/k", value)
            watch.wait_for("a\nb\nc\n")
            assert watch.out == "a\nb\nc\n"
        for name, tool in (("a", ours), ("b", theirs)):  # etcd 3.5 fails here
            assert tool(url, f"mkdir {name}") == tool(url, f"updatedir {name} --ttl 1000") == (0, "", "")
            assert re.search(r"TTL: (9\d\d|1000)\n", tool(url, f"-o extended ls {name}").out)


def test_a_unix_socket(tmp_path):
    url = f"unix://{tmp_path}/s"
    with start_kvorum({**FLAGS, "listen-client-urls": url, "advertise-client-urls": url}):
        assert ours(url, "set k v") == (0, "v\n", "")


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("backup --data-dir d --backup-dir b --with-v3", 1, "kvorumctl snapshot save"),
        ("set k v --no-sync", 128, "Global flags go before the command."),
        ("rm a b", 128, 'unexpected argument "b"'),
        ("set --ttl -1 k v", 1, 'invalid value "-1" for flag -ttl'),
        ("-o yaml set k v", 1, "Unsupported output format: yaml"),
        ("--cert-file c get k", 1, "must both be present"),
        ("--endpoints ftp://h:1 get k", 1, "unknown scheme"),
        ("--endpoints , get k", 1, "no endpoints available"),
        ("--no-sync user add \udcff:p", 1, "must be UTF-8"),
    ],
)
def test_errors_before_any_request(line, status, error):
    with scripted() as (url, seen):
        said = ours(url, line)
    assert (said.status, seen) == (status, [])
    assert error in said.error


def test_a_key_cannot_leave_the_tree_and_debug_hides_passwords():
    with scripted(EVENT, reply(201, b"{}")) as (url, seen):
        assert ours(f"{url}/base/", "--no-sync rm ../members/1").status == 0
        said = ours(url, "--no-sync --debug -u root:secret user add u:secret")
    assert seen[0] == "DELETE /base/v2/keys/members/1"
    assert f"curl -X PUT {url}/v2/auth/users/u\n" in said.error
    assert "secret" not in said.error


def test_flags_precede_variables():
    def chosen(line, **variables):
        return flag_or_env(
            parse_command_line(ROOT, line.split(), ALIASES)[0].flags, variables, "endpoints", "endpoint", "peers"
        )

    assert chosen("-C a --endpoint b") == "b"
    assert chosen("-C a", ETCDCTL_ENDPOINTS="b") == "a"
    assert chosen("", ETCDCTL_PEERS="a", ETCDCTL_ENDPOINT="b") == "b"
    assert chosen("", ETCDCTL_ENDPOINTS="a", KVORUMCTL_ENDPOINTS="b") == "b"
    assert chosen("--endpoints=", ETCDCTL_ENDPOINTS="b") == ""


@pytest.mark.parametrize(
    ("line", "urls"),
    [("--endpoints http://a.test:1", ["http://a.test:1"]), ("--insecure-discovery=false", ["https://m.test:2379"])],
)
def test_flags_precede_the_variables_of_discovery(monkeypatch, line, urls):
    monkeypatch.setattr("kvorum.net.srv.srv_records", lambda _: [SrvRecord("m.test.", 2379, 0, 0)])
    monkeypatch.setenv("ETCDCTL_DISCOVERY_SRV", "test")
    monkeypatch.setenv("ETCDCTL_INSECURE_DISCOVERY", "true")
    assert [
        one.url for one in Session(parse_command_line(ROOT, f"{line} ls".split(), ALIASES)[0]).client_settings.endpoints
    ] == urls


@pytest.mark.parametrize(("flag", "urls", "name"), [("", 1, "example.test"), ("--insecure-discovery", 2, "")])
def test_srv_discovery(monkeypatch, flag, urls, name):
    monkeypatch.setattr("kvorum.net.srv.srv_records", lambda _: [SrvRecord("m.example.test.", 2379, 0, 0)])
    access = Session(parse_command_line(ROOT, f"-D example.test {flag} ls".split(), ALIASES)[0]).client_settings
    assert [one.url for one in access.endpoints] == ["https://m.example.test:2379", "http://m.example.test:2379"][:urls]
    assert access.server_name == name


def test_every_command_has_a_function_and_help():
    for path in every((ROOT,)):
        name = Invocation(path, None).name
        assert path[-1].commands or callable(load_handler(path[-1]))
        words = name.removeprefix("kvorumctl")
        assert ours(CLOSED, f"help {words}") == ours(CLOSED, f"{words} -h")
        assert f"Usage: {name}" in ours(CLOSED, f"{words} --help").out


@pytest.mark.parametrize(
    ("variables", "word", "api"), [({}, "-v", "2\n"), ({"KVORUMCTL_API": "3"}, "version", "3.")], ids=["v2", "v3"]
)
def test_the_variable_selects_the_api_and_v3_loads_nothing_of_v2(variables, word, api):
    command = [sys.executable, "-v", *OURS[1:], word]
    done = subprocess.run(
        command, env=variables_for(CLOSED, variables), capture_output=True, text=True, timeout=TIMEOUT_S, check=True
    )
    assert f"API version: {api}" in done.stdout
    assert ("'kvorum.ctl.v2" in done.stderr) == (not variables)
    assert "'kvorum.ctl.migrate" not in done.stderr


def test_cluster_health_repeats_until_it_is_interrupted(monkeypatch):
    def pause(_seconds):
        if len(checks) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("kvorum.ctl.v2.members.time", SimpleNamespace(sleep=pause))
    with scripted(reply(200, b'{"health":"true"}'), reply(503, b'{"health":"false"}')) as (member, checks):
        listing = b'{"members":[{"id":"a","clientURLs":["%b"]}]}' % member.encode()
        with scripted(reply(200, listing)) as (url, _):
            said = ours(url, "cluster-health -f")
    assert (said.status, re.findall("cluster is (.*)", said.out)) == (0, ["healthy", "unavailable"])
