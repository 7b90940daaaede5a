"""`watch` compared with etcdctl's: event output, executed programs and exit codes."""

import json
import signal

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.cli.flags import parse
from kvorum.ctl.commands import WATCH
from kvorum.ctl.subcommands.data.watch import parse_watch_spec
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from tests.clients.etcdctl import RunningCommand
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, normalise, run
from tests.servers import start_etcd

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def server():
    with start_etcd() as server:
        yield server


def start_watch(server, program, *arguments, stdin=""):
    """Starts a watch command. Callers pass `--rev`, so that the output does not depend on when it starts."""
    running = RunningCommand(server, *arguments, program=program)
    if stdin:
        running.write(stdin)
    return running


def watch_with_both_tools(server, lines, *arguments, stdin=""):
    """The output of each tool, once it has printed this many lines."""
    outputs = []
    for program in (KVORUMCTL, ETCDCTL):
        with start_watch(server, program, *arguments, stdin=stdin) as running:
            outputs.append(normalise(running.wait_lines(lines), server))
    return outputs


@pytest.mark.slow
def test_watch_prints_the_same_events_as_etcdctl_in_every_format(server):
    for line in ("put w/a 1", "put w/a 2", "put w/b x", "del w/a", "put v 1"):
        assert run(ETCDCTL, server, line).status == 0
    for arguments, lines in (
        (["w/", "--prefix", "--rev=1"], 12),
        (["w/", "--prefix", "--rev=1", "--prev-kv"], 16),
        (["w/a", "w/b", "--rev=1"], 9),
        (["w/a", "--rev=1", "-w", "json"], 1),
        (["w/a", "--rev=1", "-w", "fields"], 25),
        (["w/a", "--rev=1", "--hex"], 9),
        (["w/b", "--rev=1", "--", "sh", "-c", "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"], 4),
    ):
        ours, theirs = watch_with_both_tools(server, lines, "watch", *arguments)
        assert ours == theirs.replace('"Created":false}', '"Created":false,"CancelReason":""}'), arguments
    ours, theirs = watch_with_both_tools(
        server, 6, "watch", "-i", stdin="nonsense\nwatch w/b --rev=1\nwatch v --rev 1\n"
    )
    assert sorted(ours.split("\n")) == sorted(theirs.split("\n"))


@pytest.mark.slow
def test_watch_fails_with_same_exit_code_and_error_as_etcdctl(server):
    run(ETCDCTL, server, "put c 1")
    run(ETCDCTL, server, "put c 2")
    run(ETCDCTL, server, "compaction 3")
    for line in (
        "watch c --rev=1",
        "watch c --rev=1 -- false",
        "watch b a",
        "watch",
        "watch a --",
        "watch a b --prefix",
        "watch -i",
    ):
        ours, theirs = (run(program, server, line) for program in (KVORUMCTL, ETCDCTL))
        assert (ours.status, ours.error) == (theirs.status, theirs.error), line


@pytest.mark.parametrize(
    "lines",
    ["watch\n", "watch -- echo\n", "watch a b --prefix\nwatch\n", "watch a\nwatch b --\n", "watch a --nothing\n"],
)
def test_interactive_watch_handles_invalid_lines_like_etcdctl(server, lines):
    """Most are reported and skipped; some end the command."""
    ours, theirs = (run(program, server, "watch -i", stdin=lines) for program in (KVORUMCTL, ETCDCTL))
    assert (ours.status, ours.error) == (theirs.status, theirs.error)


def write(server, line):
    """Runs a write command and returns its revision."""
    return json.loads(run(ETCDCTL, server, f"{line} -w json").out)["header"]["revision"]


@pytest.mark.slow
def test_watch_exits_1_when_its_program_fails(server):
    revision = write(server, "put p 1")
    for program in (KVORUMCTL, ETCDCTL):
        assert run(program, server, f"watch p --rev={revision} -- false").status == 1


def test_watch_is_killed_by_sigint(server):
    revision = write(server, "put i 1")
    with start_watch(server, KVORUMCTL, "watch", "i", f"--rev={revision}") as running:
        running.wait_lines(3)
        assert running.interrupt() == -signal.SIGINT


def parse_watch(*arguments, **environment):
    return parse_watch_spec(parse(WATCH.flags, arguments), environment)


@pytest.mark.slow
def test_watch_format_flag_prints_custom_lines(server):
    revision = write(server, "put f 'a b'")
    assert run(ETCDCTL, server, "del f").status == 0
    line = r"{type}\t{key}={value:q} {{{revision}}}"
    with start_watch(server, KVORUMCTL, "watch", "f", f"--rev={revision}", "--format", line) as running:
        assert running.wait_lines(2) == f'PUT\tf="a b" {{{revision}}}\nDELETE\tf="" {{{revision + 1}}}\n'


@pytest.mark.parametrize("text", ["{nothing}", "{key:x}", "{", "}", r"\q"])
def test_watch_rejects_invalid_format_template(text):
    with pytest.raises(CommandFailed) as caught:
        parse_watch("a", "--format", text)
    assert caught.value.code == 128


def test_watch_builds_request_and_program_from_arguments_and_environment():
    assert parse_watch("a", "--prefix", "--rev=3", "--", "echo", "echo") == (
        WatchCreateRequest(key=b"a", range_end=b"b", start_revision=3),
        ["echo", "echo"],
        None,
    )
    assert parse_watch("--", "echo", ETCDCTL_WATCH_KEY="k", ETCDCTL_WATCH_RANGE_END="l") == (
        WatchCreateRequest(key=b"k", range_end=b"l"),
        ["echo"],
        None,
    )


@pytest.mark.parametrize(
    ("arguments", "environment"),
    [
        ([], {}),
        (["a", "--"], {}),
        (["a", "b", "--prefix"], {}),
        (["a"], {"ETCDCTL_WATCH_KEY": "k"}),
        (["a"], {"ETCDCTL_WATCH_RANGE_END": "k"}),
    ],
)
def test_watch_rejects_missing_or_conflicting_key_arguments(arguments, environment):
    with pytest.raises(CommandFailed) as caught:
        parse_watch(*arguments, **environment)
    assert caught.value.code == 128
