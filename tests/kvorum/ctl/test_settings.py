"""Global flags, and the environment variables that set them."""

import pytest

from kvorum.base.cli.commands import CommandFailed, Invocation, parse_command_line
from kvorum.base.cli.flags import parse
from kvorum.ctl.commands import GET, ROOT
from kvorum.ctl.flags import GLOBAL_FLAGS
from kvorum.ctl.session import Session
from kvorum.ctl.settings import Tls, User, apply_environment, tls_of, user_of


def settings(*arguments, **environment):
    flags = parse(GLOBAL_FLAGS, arguments)
    return flags, apply_environment(flags, GLOBAL_FLAGS, environment)


@pytest.mark.parametrize(
    ("arguments", "environment", "endpoints"),
    [
        ([], {}, ("127.0.0.1:2379",)),
        ([], {"ETCDCTL_ENDPOINTS": "a,b"}, ("a", "b")),
        ([], {"ETCDCTL_ENDPOINTS": "a", "KVORUMCTL_ENDPOINTS": "b"}, ("b",)),
        (["--endpoints=c"], {"KVORUMCTL_ENDPOINTS": "b"}, ("c",)),
        (["--endpoints=c"], {"ETCDCTL_ENDPOINTS": "a,b"}, ("c",)),
        ([], {"ETCDCTL_ENDPOINTS": ""}, ("127.0.0.1:2379",)),
    ],
)
def test_endpoints_precedence_is_flag_then_kvorumctl_then_etcdctl_variable(arguments, environment, endpoints):
    flags, warnings = settings(*arguments, **environment)
    assert (flags["endpoints"], warnings) == (endpoints, [])


@pytest.mark.parametrize("name", ["cacert", "cert", "key"])
def test_tls_flag_overrides_the_variable_of_an_env_file(name):
    flags, warnings = settings(f"--{name}=mine", **{f"ETCDCTL_{name.upper()}": "root"})
    assert (flags[name], warnings) == ("mine", [])


def test_flag_conflicting_with_etcdctl_variable_is_rejected():
    with pytest.raises(CommandFailed, match="ETCDCTL_HEX") as caught:
        settings("--hex", ETCDCTL_HEX="true")
    assert caught.value.code == 1


def test_invalid_and_unknown_etcdctl_variables_produce_warnings():
    flags, warnings = settings(ETCDCTL_DIAL_TIMEOUT="5", ETCDCTL_COLOUR="blue", ETCDCTL_API="3", HOME="/")
    assert flags["dial-timeout"] == 2 * 10**9
    assert [warning.split()[2] for warning in warnings] == ["ETCDCTL_DIAL_TIMEOUT", "ETCDCTL_COLOUR"]


@pytest.mark.parametrize(
    ("arguments", "tls"),
    [
        ([], None),
        (["--cacert=ca"], Tls("ca", "", "", True)),
        (["--cert=c", "--key=k"], Tls("", "c", "k", True)),
        (["--insecure-transport=false"], Tls("", "", "", True)),
        (["--insecure-skip-tls-verify"], Tls("", "", "", False)),
    ],
)
def test_tls_flags_map_to_tls_settings(arguments, tls):
    assert tls_of(parse(GLOBAL_FLAGS, arguments)) == tls


@pytest.mark.parametrize("arguments", [["--cert=c"], ["--key=k"], ["--cacert="]])
def test_cert_without_key_or_empty_cacert_is_rejected(arguments):
    with pytest.raises(CommandFailed) as caught:
        tls_of(parse(GLOBAL_FLAGS, arguments))
    assert caught.value.code == 128


@pytest.mark.parametrize(
    ("arguments", "user"),
    [
        ([], None),
        (["--password=p"], None),
        (["--user=u:p:q"], User("u", "p:q")),
        (["--user=u:p", "--password=q"], User("u:p", "q")),
        (["--user=u:p", "--auth-jwt-token=t"], None),
    ],
)
def test_user_and_password_flags_map_to_credentials(arguments, user):
    assert user_of(parse(GLOBAL_FLAGS, arguments)) == user


@pytest.mark.parametrize(
    ("arguments", "keepalive"),
    [
        ([], (10, 6)),
        (["--keepalive-time=1m", "--keepalive-timeout=3s"], (60, 3)),
        (["--keepalive-time=-1s", "--keepalive-timeout=0s"], (10, 20)),
    ],
)
def test_keepalive_flags_set_ping_interval_and_timeout(arguments, keepalive):
    limits = Session(Invocation((ROOT, GET), parse(GLOBAL_FLAGS, arguments))).limits
    assert (limits.keepalive_interval_s, limits.keepalive_timeout_s) == keepalive


@pytest.mark.parametrize(("name", "cluster"), [("ETCDCTL_CLUSTER", True), ("KVORUMCTL_CLUSTER", True), ("HOME", False)])
def test_cluster_variable_applies_only_to_the_endpoint_commands(monkeypatch, capsys, name, cluster):
    monkeypatch.setenv(name, "true")
    for line, expected in (("endpoint health", cluster), ("defrag", False)):
        invocation = parse_command_line(ROOT, line.split())
        Session(invocation)
        assert invocation.flags["cluster"] is expected
        assert bool(capsys.readouterr().err) == (cluster and not expected)
