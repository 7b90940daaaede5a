"""Every command that both tools have, in every format of --write-out that it has, side by side with etcdctl; and in no
other. Ours runs within the test: starting it for each call would take a minute."""

import io
import re
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvorum.cli import commands
from kvorum.cli.commands import parse_command_line
from kvorum.ctl import session
from kvorum.ctl.commands import ALL_FORMATS, ROOT
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeResponse, ResponseHeader
from tests.clients.etcdctl import Said
from tests.kvorum.ctl.side_by_side import NOWHERE, NOWHERE_ELSE, THEIRS, comparable, run
from tests.servers import start_reference

LINES = (
    "put k-FORMAT 1",
    "put k-FORMAT 2 --prev-kv",
    "get k --prefix",
    ("txn", 'val("k-FORMAT") = "2"\n\nput t 1\nget t\ndel t --prev-kv\n\n\n'),
    "watch k-FORMAT --rev=NUMBER -- false",
    "compaction NUMBER",
    "del k-FORMAT --prev-kv",
    "lease grant 100",
    "lease timetolive LEASE --keys",
    "lease keep-alive LEASE --once",
    "lease list",
    "lease revoke LEASE",
    "endpoint status",
    "endpoint health",
    "endpoint hashkv",
    f"member add m2 --learner --peer-urls=http://{NOWHERE}",
    "member list",
    f"member update MEMBER --peer-urls=http://{NOWHERE_ELSE}",
    "member promote MEMBER",
    "member remove MEMBER",
    "alarm list",
    "alarm disarm",
    "defrag",
    "move-leader LEADER",
    "role add r-FORMAT",
    "role grant-permission r-FORMAT read a b",
    "role grant-permission r-FORMAT write c",
    "role get r-FORMAT",
    "role list",
    "user add u-FORMAT:p",
    "user grant-role u-FORMAT r-FORMAT",
    "user get u-FORMAT",
    "user list",
    ("user passwd u-FORMAT --interactive=false", "new\n"),
    "user revoke-role u-FORMAT r-FORMAT",
    "user delete u-FORMAT",
    "role revoke-permission r-FORMAT c",
    "role delete r-FORMAT",
    "auth status",
)
"""Words in capitals stand for what belongs to a format or a server."""

OTHERWISE = {
    ("endpoint status", "simple"),  # has more columns in 3.7
    ("endpoint status", "table"),
    ("alarm disarm", "fields"),  # etcdctl 3.5 crashes
}

FIRST = ("put k-FORMAT 1", f"member update MEMBER --peer-urls=http://{NOWHERE_ELSE}")
"""Before these it is seen what there is."""


@pytest.fixture(scope="module")
def servers():
    with ExitStack() as stack:
        yield stack.enter_context(start_reference()), stack.enter_context(start_reference())


def ours(address, line, stdin, monkeypatch):
    """Runs a command line within this process."""
    out, errors = io.BytesIO(), io.StringIO()
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(out))
    monkeypatch.setattr(sys, "stderr", errors)
    clients = []  # which a process of its own would take with it

    def connect(kind, given):
        clients.append(kind(**given))
        return clients[-1]

    monkeypatch.setattr(session, "create_client", connect)
    status = commands.run(ROOT, [f"--endpoints={address}", *shlex.split(line)])
    sys.stdout.flush()
    said = Said(status, out.getvalue().decode("utf-8", "surrogateescape"), errors.getvalue().strip())
    monkeypatch.undo()
    for client in clients:
        client.close()
    return said


def own(server):
    """What a server calls its parts; a lease is made."""
    listed = run(THEIRS, server, "member list").out
    learner = re.search(r"(\w+), unstarted", listed)
    return {
        "LEASE": run(THEIRS, server, "lease grant 100").out.split()[1],
        "LEADER": re.search(r"(\w+), started", listed)[1],
        "MEMBER": learner[1] if learner else "0",
    }


def filled(text, names):
    return re.sub("|".join(names), lambda found: names[found[0]], text)


def anywhere(text, server):
    """The output without the server's addresses, as long as it was."""
    return text.replace(server.address, "CLIENT".ljust(15)).replace(server.peer_address, "PEER".ljust(15))


def fields(message):
    """(number, value) of each field of a message of any kind, without numbers that a server has drawn."""
    found = []
    place = 0
    while place < len(message):
        tag, place = varint(message, place)
        value, place = varint(message, place)
        if tag & 7 == 2:
            part, place = message[place : place + value], place + value
            try:
                value = fields(part) if place <= len(message) else 1 / 0
            except (ArithmeticError, IndexError):
                value = part
        elif tag & 7:
            raise ArithmeticError("no message of ours has such a field")
        found.append((tag >> 3, "#" if isinstance(value, int) and value > 1 << 32 else value))
    return sorted(found, key=repr)  # members are in the order of their numbers


def varint(message, place):
    """The number that begins there, and where it ends."""
    end = place
    while message[end] > 127:
        end += 1
    digits = enumerate(message[place : end + 1])
    return sum((byte & 127) << 7 * number for number, byte in digits), end + 1


def test_numbers_of_fields():
    reply = RangeResponse(header=ResponseHeader(cluster_id=2**63, revision=300), kvs=[KeyValue(key=b"a")], count=1)
    assert fields(reply.SerializeToString()) == [(1, [(1, "#"), (3, 300)]), (2, [(1, b"a")]), (4, 1)]


@pytest.mark.parametrize("form", ALL_FORMATS)
def test_the_same_as_etcdctl(servers, monkeypatch, form):
    common = {"FORMAT": form, "NUMBER": str(2 + ALL_FORMATS.index(form))}
    with ThreadPoolExecutor(1) as pool:
        for item in LINES:
            line, stdin = (filled(text, common) for text in ((item, "") if isinstance(item, str) else item))
            formats = parse_command_line(ROOT, shlex.split(line)).command.formats
            if item in FIRST:
                names = [own(server) for server in servers]
            if (formats and form not in formats) or (item, form) in OTHERWISE:
                continue
            mine, other = (f"-w {form} {filled(line, found)}" for found in names)
            theirs = pool.submit(run, THEIRS, servers[1], other, stdin)
            both = (ours(servers[0].address, mine, stdin, monkeypatch), theirs.result())
            if form == "protobuf" and formats:
                one, two = (
                    (said.status, fields(anywhere(said.out, server).encode("utf-8", "surrogateescape")))
                    for said, server in zip(both, servers, strict=True)
                )
            else:
                one, two = (comparable(said, server) for said, server in zip(both, servers, strict=True))
            assert one == two, line


@pytest.mark.parametrize("item", LINES, ids=lambda item: str(item).partition("=http")[0])
def test_another_format_is_refused_before_anybody_is_asked(monkeypatch, item):
    line = filled(
        item if isinstance(item, str) else item[0], {"LEASE": "1", "LEADER": "1", "MEMBER": "1", "NUMBER": "1"}
    )
    formats = parse_command_line(ROOT, shlex.split(line)).command.formats
    for form in set(ALL_FORMATS) - set(formats) if formats else ():
        said = ours("unix:/does/not/exist", f"-w {form} {line}", "a\n", monkeypatch)
        assert (said.status, said.error) == (4, f"Error: {form} not supported as output format"), line
