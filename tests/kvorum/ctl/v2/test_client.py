"""Failover, watch resumption, settings and the places where kvorumctl deliberately differs from the v2 etcdctl."""

import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from kvorum.base.cli.commands import Invocation, load_handler
from kvorum.base.cli.go_flags import parse_command_line
from kvorum.base.net.srv import SrvRecord
from kvorum.ctl.v2.commands import ALIASES, ROOT
from kvorum.ctl.v2.session import Session, flag_or_env
from kvorum.tools.v2_client.client import MAYBE_APPLIED, Client, ClientSettings, parse_url_endpoint
from kvorum.tools.v2_client.responses import V2Error
from tests.kvorum.ctl.command_paths import all_command_paths
from tests.kvorum.ctl.side_by_side import KVORUMCTL, UNUSED_ADDRESS
from tests.kvorum.ctl.v2.tools import Running, http_response, run_etcdctl, run_kvorumctl, scripted_server, variables_for
from tests.servers import start_kvorum
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

CLOSED = f"http://{UNUSED_ADDRESS}"
EVENT = http_response(200, b'{"action":"set","node":{"key":"/k","value":"v","modifiedIndex":50}}')
OPENED = b"HTTP/1.1 200 OK\r\nX-Etcd-Index: 41\r\nTransfer-Encoding: chunked\r\n\r\n"
CLEARED = http_response(400, b'{"errorCode":401,"message":"cleared","index":5000}')
FAILURES = {
    "hang-up": b"",
    "silence": None,
    "truncated": EVENT[:-5],
    "timeout": http_response(500, b'{"errorCode":300,"cause":"etcdserver: request timed out"}'),
    "proxy": http_response(502, b"no"),
}


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("line", ["set k v", "mk --in-order k v", "rm k", "user add u:p"])
def test_v2_write_with_unknown_outcome_is_not_retried(failure, line):
    timeout = "100ms" if failure == "silence" else "30s"
    with scripted_server(FAILURES[failure]) as (first, _), scripted_server(EVENT) as (second, seen):
        result = run_kvorumctl(f"{first},{second}", f"--no-sync --timeout {timeout} --total-timeout 0 {line}")
    assert (result.status, seen) == (1 if "user" in line else 4, [])
    assert result.error.endswith(f"{MAYBE_APPLIED}\n")


@pytest.mark.slow
@pytest.mark.parametrize(("failure", "line"), [*((failure, "get k") for failure in FAILURES), ("silence", "watch k")])
def test_v2_read_fails_over_to_the_next_endpoint(failure, line):
    with scripted_server(FAILURES[failure]) as (first, _), scripted_server(EVENT) as (second, _):
        timeout = "3s" if failure == "silence" else "30s"
        assert run_kvorumctl(f"{first},{second}", f"--no-sync --timeout {timeout} --total-timeout 0 {line}") == (
            0,
            "v\n",
            "",
        )


def test_v2_write_goes_to_a_reachable_advertised_member_after_sync():
    with (
        scripted_server() as (unused_url, unused_requests),
        scripted_server() as (first, _),
        scripted_server(EVENT) as (advertised, seen),
    ):
        listing = b'{"members":[{"clientURLs":["%b"]},{"clientURLs":["%b"]}]}' % (CLOSED.encode(), advertised.encode())
        with scripted_server(http_response(200, listing)) as (seed_url, seed_requests):
            assert run_kvorumctl(f"{first},{seed_url},{unused_url}", "set k v") == (0, "v\n", "")
    assert (seed_requests, seen, unused_requests) == (["GET /v2/members"], ["PUT /v2/keys/k"], [])


def test_v2_server_error_shows_its_cause():
    with scripted_server(FAILURES["timeout"]) as (url, _):
        assert "etcdserver: request timed out" in run_kvorumctl(url, "--no-sync set k v").error


@pytest.mark.parametrize(
    "body", [b"404 page not found", b"[]", b"{}", b'{"node":{"value":1}}', b'{"node":{"nodes":[1]}}', b"[" * 5000]
)
def test_malformed_v2_response_is_reported_as_invalid_json(body):
    with scripted_server(http_response(200, body)) as (url, _):
        result = run_kvorumctl(url, "--no-sync ls")
    assert result.status == 4
    assert result.error.startswith("Error:  client: response is invalid json")


def test_v2_response_above_the_size_limit_is_rejected():
    with scripted_server(EVENT) as (url, _), pytest.raises(V2Error, match="larger than 10 bytes"):
        Client(ClientSettings((parse_url_endpoint(url),), None, response_bytes=10)).keys("GET", "k")


def wait_indexes(requests):
    return [int(re.search(r"waitIndex=(\d+)", request)[1]) for request in requests]


@pytest.mark.parametrize("end", [b"", b"0\r\n\r\n", b'9\r\n{"act'])
def test_broken_v2_watch_resumes_from_the_index_where_it_started(end):
    with scripted_server(OPENED + end, b"") as (first, before), scripted_server(EVENT) as (second, after):
        assert run_kvorumctl(f"{first},{second}", "--no-sync watch k") == (0, "v\n", "")
    assert wait_indexes(before + after) == [0, 42, 42]


def test_v2_watch_warns_or_fails_when_its_index_was_cleared():
    with scripted_server(OPENED, CLEARED, EVENT, CLEARED) as (url, seen):
        result = run_kvorumctl(url, "--no-sync watch -f k")
    assert (result.status, result.out, wait_indexes(seen)) == (4, "v\n", [0, 42, 0, 51])
    assert re.fullmatch("Warning: events may have been missed.*\nError:  401: cleared.*\n", result.error)


def test_v2_watch_stops_reconnecting_after_the_total_timeout():
    with scripted_server(OPENED) as (url, seen):
        result = run_kvorumctl(url, "--no-sync --total-timeout 1ms watch k")
    assert (result.status, set(wait_indexes(seen))) == (4, {0, 42})


def test_exec_watch_reports_a_program_that_cannot_start():
    with scripted_server(EVENT) as (url, _):
        result = run_kvorumctl(url, "--no-sync exec-watch k -- /missing/program")
    assert result == (1, "", "cannot start the program for index 50: /missing/program: no such file or directory\n")


@pytest.mark.slow
def test_v2_watch_survives_server_restart_and_updatedir_changes_ttl(tmp_path):
    with start_kvorum(FLAGS) as server:
        url = f"http://{server.address}"
        with Running(KVORUMCTL, url, "--debug --total-timeout 0 watch -f k", tmp_path) as watch:
            watch.wait_for("watching from index")
            server.restart()
            with V2(server.address) as v2:
                for value in "abc":
                    v2.set("/k", value)
            watch.wait_for("a\nb\nc\n")
            assert watch.out == "a\nb\nc\n"
        for name, tool in (("a", run_kvorumctl), ("b", run_etcdctl)):  # etcd 3.5 fails here
            assert tool(url, f"mkdir {name}") == tool(url, f"updatedir {name} --ttl 1000") == (0, "", "")
            assert re.search(r"TTL: (9\d\d|1000)\n", tool(url, f"-o extended ls {name}").out)


@pytest.mark.slow
def test_v2_commands_work_over_a_unix_socket(tmp_path):
    url = f"unix://{tmp_path}/s"
    with start_kvorum({**FLAGS, "listen-client-urls": url, "advertise-client-urls": url}):
        assert run_kvorumctl(url, "set k v") == (0, "v\n", "")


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
def test_invalid_v2_command_lines_fail_before_any_request(line, status, error):
    with scripted_server() as (url, seen):
        result = run_kvorumctl(url, line)
    assert (result.status, seen) == (status, [])
    assert error in result.error


def test_dot_dot_key_cannot_escape_v2_keys_and_debug_output_hides_passwords():
    with scripted_server(EVENT, http_response(201, b"{}")) as (url, seen):
        assert run_kvorumctl(f"{url}/base/", "--no-sync rm ../members/1").status == 0
        result = run_kvorumctl(url, "--no-sync --debug -u root:secret user add u:secret")
    assert seen[0] == "DELETE /base/v2/keys/members/1"
    assert f"curl -X PUT {url}/v2/auth/users/u\n" in result.error
    assert "secret" not in result.error


def test_v2_endpoint_flags_override_environment_variables():
    def chosen_endpoint(line, **variables):
        return flag_or_env(
            parse_command_line(ROOT, line.split(), ALIASES)[0].flags, variables, "endpoints", "endpoint", "peers"
        )

    assert chosen_endpoint("-C a --endpoint b") == "b"
    assert chosen_endpoint("-C a", ETCDCTL_ENDPOINTS="b") == "a"
    assert chosen_endpoint("", ETCDCTL_PEERS="a", ETCDCTL_ENDPOINT="b") == "b"
    assert chosen_endpoint("", ETCDCTL_ENDPOINTS="a", KVORUMCTL_ENDPOINTS="b") == "b"
    assert chosen_endpoint("--endpoints=", ETCDCTL_ENDPOINTS="b") == ""


@pytest.mark.parametrize(
    ("line", "urls"),
    [("--endpoints http://a.test:1", ["http://a.test:1"]), ("--insecure-discovery=false", ["https://m.test:2379"])],
)
def test_v2_flags_override_discovery_environment_variables(monkeypatch, line, urls):
    monkeypatch.setattr("kvorum.base.net.srv.srv_records", lambda _: [SrvRecord("m.test.", 2379, 0, 0)])
    monkeypatch.setenv("ETCDCTL_DISCOVERY_SRV", "test")
    monkeypatch.setenv("ETCDCTL_INSECURE_DISCOVERY", "true")
    assert [
        one.url for one in Session(parse_command_line(ROOT, f"{line} ls".split(), ALIASES)[0]).client_settings.endpoints
    ] == urls


@pytest.mark.parametrize(("flag", "urls", "name"), [("", 1, "example.test"), ("--insecure-discovery", 2, "")])
def test_v2_srv_discovery_uses_only_https_unless_insecure(monkeypatch, flag, urls, name):
    monkeypatch.setattr("kvorum.base.net.srv.srv_records", lambda _: [SrvRecord("m.example.test.", 2379, 0, 0)])
    access = Session(parse_command_line(ROOT, f"-D example.test {flag} ls".split(), ALIASES)[0]).client_settings
    assert [one.url for one in access.endpoints] == ["https://m.example.test:2379", "http://m.example.test:2379"][:urls]
    assert access.server_name == name


@pytest.mark.slow
def test_every_v2_command_has_a_handler_and_help():
    for path in all_command_paths((ROOT,)):
        name = Invocation(path, None).name
        assert path[-1].commands or callable(load_handler(path[-1]))
        words = name.removeprefix("kvorumctl")
        assert run_kvorumctl(CLOSED, f"help {words}") == run_kvorumctl(CLOSED, f"{words} -h")
        assert f"Usage: {name}" in run_kvorumctl(CLOSED, f"{words} --help").out


@pytest.mark.parametrize(
    ("variables", "word", "api"), [({}, "-v", "2\n"), ({"KVORUMCTL_API": "3"}, "version", "3.")], ids=["v2", "v3"]
)
def test_api_variable_selects_v2_or_v3_and_v3_imports_no_v2_code(variables, word, api):
    command = [sys.executable, "-v", *KVORUMCTL[1:], word]
    result = subprocess.run(
        command, env=variables_for(CLOSED, variables), capture_output=True, text=True, timeout=DEADLINE_S, check=True
    )
    assert f"API version: {api}" in result.stdout
    assert ("'kvorum.ctl.v2" in result.stderr) == (not variables)
    assert "'kvorum.ctl.v2.migrate" not in result.stderr


def test_cluster_health_forever_repeats_until_interrupted(monkeypatch):
    def pause(_seconds):
        if len(checks) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("kvorum.ctl.v2.members.time", SimpleNamespace(sleep=pause))
    with scripted_server(http_response(200, b'{"health":"true"}'), http_response(503, b'{"health":"false"}')) as (
        member,
        checks,
    ):
        listing = b'{"members":[{"id":"a","clientURLs":["%b"]}]}' % member.encode()
        with scripted_server(http_response(200, listing)) as (url, _):
            result = run_kvorumctl(url, "cluster-health -f")
    assert (result.status, re.findall("cluster is (.*)", result.out)) == (0, ["healthy", "unavailable"])
