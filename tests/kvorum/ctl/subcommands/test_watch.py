"""`watch` beside the reference's: what it prints as events come, its programs, and how it ends."""

import json
import signal

import pytest

from kvorum.cli.commands import CommandFailed
from kvorum.cli.flags import parse
from kvorum.ctl.commands import WATCH
from kvorum.ctl.subcommands.watch import parse_watch_spec
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from tests.clients.etcdctl import Running
from tests.kvorum.ctl.side_by_side import OURS, THEIRS, plain, run
from tests.servers import start_reference


@pytest.fixture(scope="module")
def server():
    with start_reference() as server:
        yield server


def watching(server, program, *arguments, stdin=""):
    """A watch from revision 1 on, so that nothing depends on when it begins."""
    running = Running(server, *arguments, program=program)
    if stdin:
        running.write(stdin)
    return running


def both(server, lines, *arguments, stdin=""):
    """What each tool prints, once it has so many lines."""
    said = []
    for program in (OURS, THEIRS):
        with watching(server, program, *arguments, stdin=stdin) as running:
            said.append(plain(running.wait_lines(lines), server))
    return said


def test_events(server):
    for line in ("put w/a 1", "put w/a 2", "put w/b x", "del w/a", "put v 1"):
        assert run(THEIRS, server, line).status == 0
    for arguments, lines in (
        (["w/", "--prefix", "--rev=1"], 12),
        (["w/", "--prefix", "--rev=1", "--prev-kv"], 16),
        (["w/a", "w/b", "--rev=1"], 9),
        (["w/a", "--rev=1", "-w", "json"], 1),
        (["w/a", "--rev=1", "-w", "fields"], 25),
        (["w/a", "--rev=1", "--hex"], 9),
        (["w/b", "--rev=1", "--", "sh", "-c", "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"], 4),
    ):
        ours, theirs = both(server, lines, "watch", *arguments)
        assert ours == theirs.replace('"Created":false}', '"Created":false,"CancelReason":""}'), arguments
    ours, theirs = both(server, 6, "watch", "-i", stdin="nonsense\nwatch w/b --rev=1\nwatch v --rev 1\n")
    assert sorted(ours.split("\n")) == sorted(theirs.split("\n"))


def test_its_ends(server):
    run(THEIRS, server, "put c 1")
    run(THEIRS, server, "put c 2")
    run(THEIRS, server, "compaction 3")
    for line in (
        "watch c --rev=1",
        "watch c --rev=1 -- false",
        "watch b a",
        "watch",
        "watch a --",
        "watch a b --prefix",
        "watch -i",
    ):
        ours, theirs = (run(program, server, line) for program in (OURS, THEIRS))
        assert (ours.status, ours.error) == (theirs.status, theirs.error), line


@pytest.mark.parametrize(
    "lines",
    ["watch\n", "watch -- echo\n", "watch a b --prefix\nwatch\n", "watch a\nwatch b --\n", "watch a --nothing\n"],
)
def test_lines_that_cannot_be_watched(server, lines):
    """Most are told and left out; some end it."""
    ours, theirs = (run(program, server, "watch -i", stdin=lines) for program in (OURS, THEIRS))
    assert (ours.status, ours.error) == (theirs.status, theirs.error)


def written(server, line):
    """The revision of a write."""
    return json.loads(run(THEIRS, server, f"{line} -w json").out)["header"]["revision"]


def test_a_program_that_fails_ends_it(server):
    revision = written(server, "put p 1")
    for program in (OURS, THEIRS):
        assert run(program, server, f"watch p --rev={revision} -- false").status == 1


def test_an_interrupt_kills_it(server):
    revision = written(server, "put i 1")
    with watching(server, OURS, "watch", "i", f"--rev={revision}") as running:
        running.wait_lines(3)
        assert running.interrupt() == -signal.SIGINT


def request(*arguments, **environment):
    return parse_watch_spec(parse(WATCH.flags, arguments), environment)


def test_lines_of_ones_own(server):
    revision = written(server, "put f 'a b'")
    assert run(THEIRS, server, "del f").status == 0
    line = r"{type}\t{key}={value:q} {{{revision}}}"
    with watching(server, OURS, "watch", "f", f"--rev={revision}", "--format", line) as running:
        assert running.wait_lines(2) == f'PUT\tf="a b" {{{revision}}}\nDELETE\tf="" {{{revision + 1}}}\n'


@pytest.mark.parametrize("text", ["{nothing}", "{key:x}", "{", "}", r"\q"])
def test_formats_that_cannot_be_read(text):
    with pytest.raises(CommandFailed) as caught:
        request("a", "--format", text)
    assert caught.value.code == 128


def test_arguments():
    assert request("a", "--prefix", "--rev=3", "--", "echo", "echo") == (
        WatchCreateRequest(key=b"a", range_end=b"b", start_revision=3),
        ["echo", "echo"],
        None,
    )
    assert request("--", "echo", ETCDCTL_WATCH_KEY="k", ETCDCTL_WATCH_RANGE_END="l") == (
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
def test_arguments_that_are_refused(arguments, environment):
    with pytest.raises(CommandFailed) as caught:
        request(*arguments, **environment)
    assert caught.value.code == 128
