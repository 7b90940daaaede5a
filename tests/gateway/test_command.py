"""The gateway's command line and its errors (behaviour GW5)."""

import socket
import subprocess
from collections.abc import Iterator

import pytest

from kvorum.base.runtime.exit import StartFailed
from kvorum.gateway import command, process
from kvorum.gateway.config import GatewayConfig
from loadtest.harness.launcher import etcd_tool
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

SELF_LOOP_ERROR = (
    "SRV or endpoint (127.0.0.1:23790->127.0.0.1:23790) should not resolve to the gateway listen addr (127.0.0.1:23790)"
)


@pytest.fixture
def busy_address() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


class CommandRun:
    """Runs the command; has its exit code, stdout, log lines, and the rest of stderr."""

    def __init__(self, capfd: pytest.CaptureFixture[str], *arguments: str) -> None:
        self.code = command.run(arguments, "kvorum gateway")
        self.out, error = capfd.readouterr()
        self.log = [line for line in error.splitlines() if line.startswith("{")]
        self.error = "".join(line + "\n" for line in error.splitlines() if not line.startswith("{"))


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--endpoints=127.0.0.1:23790"], SELF_LOOP_ERROR),
        (["--endpoints", "a:1,b"], 'error parsing endpoint "b"'),
        (["--endpoints="], "no endpoints found"),
        (["--listen-addr=x"], "failed to validate listen address: x"),
        (["--metrics-addr=https://h:1"], 'invalid --metrics-addr "https://h:1": use host:port or http://host:port'),
        (["--metrics-addr=9000"], 'invalid --metrics-addr "9000": use host:port or http://host:port'),
        (["--listen-addr=:23790"], "failed to resolve listen host: "),
        (["--listen-addr=127.0.0.1:70000"], "listen tcp: address 70000: invalid port"),
        (["--listen-addr=192.0.2.1:1"], "listen tcp 192.0.2.1:1: bind: cannot assign requested address"),
        (["--discovery-srv=x.invalid", "--trusted-ca-file=/none"], "open /none: no such file or directory"),
    ],
)
def test_startup_error_prints_one_line_and_exits_1(
    capfd: pytest.CaptureFixture[str], flags: list[str], text: str
) -> None:
    result = CommandRun(capfd, "start", *flags)
    assert (result.code, result.out, result.error) == (1, "", f"{text}\n")
    assert '"msg":"Running: "' in result.log[0]


def test_listen_port_in_use_exits_1(capfd: pytest.CaptureFixture[str], busy_address: str) -> None:
    result = CommandRun(capfd, "start", f"--listen-addr={busy_address}")
    assert (result.code, result.error) == (1, f"listen tcp {busy_address}: bind: address already in use\n")


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--foo"], "unknown flag: --foo"),
        (["-x"], "unknown shorthand flag: 'x' in -x"),
        (["--listen-addr"], "flag needs an argument: --listen-addr"),
        (["--retry-delay=x"], 'invalid argument "x" for "--retry-delay" flag: time: invalid duration "x"'),
        (["--retry-delay", "1"], 'invalid argument "1" for "--retry-delay" flag: time: missing unit in duration "1"'),
        (
            ["--insecure-discovery=maybe"],
            'invalid argument "maybe" for "--insecure-discovery" flag: '
            'strconv.ParseBool: parsing "maybe": invalid syntax',
        ),
    ],
)
def test_invalid_flag_prints_usage_and_exits_1(capfd: pytest.CaptureFixture[str], flags: list[str], text: str) -> None:
    result = CommandRun(capfd, "start", *flags)
    assert (result.code, result.out, result.log) == (1, "", [])
    assert result.error.startswith(f"Error: {text}\nUsage: kvorum gateway start")


@pytest.mark.parametrize(("delay", "seconds"), [("0", 300.0), ("-1s", 300.0), ("1ms", 0.001), ("1m", 60.0)])
def test_retry_delay_is_parsed_and_non_positive_means_five_minutes(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], delay: str, seconds: float
) -> None:
    def fake_run(config: GatewayConfig, environ: object, log: object) -> int:
        raise StartFailed(f"{config.retry_delay_s}")

    monkeypatch.setattr(process, "run", fake_run)
    assert CommandRun(capfd, "start", f"--retry-delay={delay}").error == f"{seconds}\n"


@pytest.mark.parametrize("flags", [["--endpoints=127.0.0.1:23790"], ["--endpoints", "127.0.0.1:23790"]])
def test_flags_may_come_before_the_command(capfd: pytest.CaptureFixture[str], flags: list[str]) -> None:
    assert CommandRun(capfd, *flags, "start").error == f"{SELF_LOOP_ERROR}\n"
    assert CommandRun(capfd, *flags, "stop").error.startswith("Error: unknown flag: --endpoints\nUsage: kvorum gateway")


@pytest.mark.parametrize(
    "flags", [["--insecure-discovery"], ["--insecure-discovery=false"], ["--insecure-discovery", "x"]]
)
def test_boolean_flag_takes_no_argument_and_extra_arguments_are_ignored(
    capfd: pytest.CaptureFixture[str], flags: list[str]
) -> None:
    result = CommandRun(capfd, "start", *flags, "--listen-addr=x")
    assert result.error == "failed to validate listen address: x\n"
    assert any('"arguments without a flag are ignored"' in line for line in result.log) == (flags[-1] == "x")


@pytest.mark.parametrize("arguments", [[], ["--help"], ["-h"]])
def test_help_lists_commands(capfd: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    result = CommandRun(capfd, *arguments)
    assert (result.code, result.error) == (0, "")
    assert "  start  Start the gateway.\n" in result.out


def test_start_help_lists_every_flag_with_its_default(capfd: pytest.CaptureFixture[str]) -> None:
    result = CommandRun(capfd, "start", "--help")
    assert (result.code, result.error) == (0, "")
    text = " ".join(result.out.split())
    for flag, default in (
        ("listen-addr string", "127.0.0.1:23790"),
        ("endpoints strings", "127.0.0.1:2379"),
        ("discovery-srv string", ""),
        ("discovery-srv-name string", ""),
        ("insecure-discovery ", ""),
        ("trusted-ca-file string", ""),
        ("retry-delay duration", "1s"),
        ("metrics-addr string", ""),
    ):
        assert f" --{flag}" in text
        assert f"(default {default})" in text.replace('"', "") or not default


def test_an_unknown_command_is_an_error(capfd: pytest.CaptureFixture[str]) -> None:
    result = CommandRun(capfd, "stop")
    assert result.code == 1
    assert result.error.startswith("Error: No such command 'stop'.\nUsage: kvorum gateway")


@pytest.mark.parametrize(
    "flags",
    [
        ["--endpoints=127.0.0.1:23790"],
        ["--endpoints=127.0.0.1:1,b"],
        ["--endpoints="],
        ["--listen-addr=x"],
        ["--listen-addr=:23790"],
        ["--endpoints=http://127.0.0.1:2379", "--listen-addr=localhost:2379"],
        ["--listen-addr=127.0.0.1:70000"],
        ["--listen-addr=192.0.2.1:1"],
        ["--nope"],
        ["--retry-delay=x"],
        ["--insecure-discovery=x", "--listen-addr=x"],
        ["--insecure-discovery", "x", "--listen-addr=x"],
    ],
)
def test_startup_errors_match_etcd_gateway(capfd: pytest.CaptureFixture[str], flags: list[str]) -> None:
    """Compares the exit code and the first line, on either stream, that is not a log line."""
    program = [str(etcd_tool("etcd")), "gateway", "start", *flags]
    etcd = subprocess.run(
        program,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    lines = [line for line in etcd.stdout.splitlines() if not line.startswith("{")]
    result = CommandRun(capfd, "start", *flags)
    assert (result.code, result.error.splitlines()[0]) == (etcd.returncode, lines[0])
