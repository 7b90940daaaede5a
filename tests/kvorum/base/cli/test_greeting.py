"""The last line of a server's start."""

import sys

import pytest

from kvorum.base.cli.greeting import greet, greeting
from kvorum.node.flags import parse


@pytest.mark.parametrize(
    ("listening", "endpoint", "has_url"),
    [
        ("http://localhost:2379", "http://localhost:2379", True),
        ("https://0.0.0.0:2379", "https://127.0.0.1:2379", True),
        ("http://10.0.0.0:2379", "http://10.0.0.0:2379", True),
        ("http://:23790", "http://127.0.0.1:23790", True),
        ("[::]:23790", "127.0.0.1:23790", False),
        ("unix://a.sock", "unix://a.sock", False),
    ],
)
def test_greeting_names_a_reachable_endpoint(listening, endpoint, has_url):
    line = greeting("member", listening, has_console=True)
    assert line.endswith(f"ETCDCTL_ENDPOINTS={endpoint} kvorumctl endpoint health")
    assert (f" {endpoint}/console " in line) == has_url


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_is_greeted(capsys, monkeypatch, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    greet("member", "http://localhost:2379", has_console=False)
    assert bool(capsys.readouterr().err) == is_terminal


@pytest.mark.parametrize(
    ("line", "environment", "is_greeted"),
    [
        ("--name=a", {}, True),
        ("--join=127.0.0.1 --address=127.0.0.1", {}, True),
        ("--advertise-client-urls=http://127.0.0.1:1", {}, False),
        ("", {"ETCD_LISTEN_PEER_URLS": "http://127.0.0.1:1"}, False),
        ("--config-file=etcd.yml", {}, False),
    ],
)
def test_member_greets_only_without_url_flags(line, environment, is_greeted):
    start = parse(["kvorum", *line.split()], environment, lambda _path: b"listen-peer-urls: http://127.0.0.1:1")
    assert start.config.prints_greeting == is_greeted
