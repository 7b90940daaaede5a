"""Compares every command that kvorumctl shares with etcdctl in each `--write-out` format that it supports, and checks
that other formats are rejected. kvorumctl runs in-process: starting it for each call would take a minute."""

import io
import re
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvorum.base.cli import main
from kvorum.base.cli.commands import parse_command_line
from kvorum.ctl import session
from kvorum.ctl.commands import ROOT
from kvorum.ctl.flags import ALL_FORMATS
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeResponse, ResponseHeader
from tests.clients.etcdctl import CommandResult
from tests.kvorum.ctl.side_by_side import ETCDCTL, OTHER_UNUSED_ADDRESS, UNUSED_ADDRESS, comparable, run
from tests.member_changes import wait_for_previous_change
from tests.servers import start_etcd

pytestmark = pytest.mark.live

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
    f"member add m2 --learner --peer-urls=http://{UNUSED_ADDRESS}",
    "member list",
    f"member update MEMBER --peer-urls=http://{OTHER_UNUSED_ADDRESS}",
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
"""Words in capitals are placeholders for format- or server-specific values."""

KNOWN_DIFFERENCES = {
    ("endpoint status", "simple"),  # has more columns in 3.7
    ("endpoint status", "table"),
    ("alarm disarm", "fields"),  # etcdctl 3.5 crashes
}

LOOKUP_BEFORE = ("put k-FORMAT 1", f"member update MEMBER --peer-urls=http://{OTHER_UNUSED_ADDRESS}")
"""The server-specific values are looked up before these lines."""


@pytest.fixture(scope="module")
def servers():
    with ExitStack() as stack:
        yield stack.enter_context(start_etcd()), stack.enter_context(start_etcd())


def run_in_process(address, line, stdin, monkeypatch):
    """Runs a kvorumctl command line in this process."""
    out = io.BytesIO()
    errors = io.StringIO()
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(out))
    monkeypatch.setattr(sys, "stderr", errors)
    clients = []  # closed below, since no process exit does it

    def connect(kind, options):
        clients.append(kind(**options))
        return clients[-1]

    monkeypatch.setattr(session, "create_client", connect)
    status = main.run(ROOT, [f"--endpoints={address}", *shlex.split(line)])
    sys.stdout.flush()
    result = CommandResult(status, out.getvalue().decode("utf-8", "surrogateescape"), errors.getvalue().strip())
    monkeypatch.undo()
    for client in clients:
        client.close()
    return result


def placeholder_values(server):
    """The server's values for the placeholders. Grants a lease."""
    listed = run(ETCDCTL, server, "member list").out
    learner = re.search(r"(\w+), unstarted", listed)
    return {
        "LEASE": run(ETCDCTL, server, "lease grant 100").out.split()[1],
        "LEADER": re.search(r"(\w+), started", listed)[1],
        "MEMBER": learner[1] if learner else "0",
    }


def fill_placeholders(text, names):
    return re.sub("|".join(names), lambda found: names[found[0]], text)


def mask_addresses(text, server):
    """Replaces the server's addresses with placeholders of the same length."""
    return text.replace(server.address, "CLIENT".ljust(15)).replace(server.peer_address, "PEER".ljust(15))


def decode_fields(message):
    """Decodes any protobuf message into (number, value) pairs, masking the server's random ids."""
    found = []
    offset = 0
    while offset < len(message):
        tag, offset = read_varint(message, offset)
        value, offset = read_varint(message, offset)
        if tag & 7 == 2:
            part = message[offset : offset + value]
            offset = offset + value
            try:
                value = decode_fields(part) if offset <= len(message) else 1 / 0
            except ArithmeticError, IndexError:
                value = part
        elif tag & 7:
            raise ArithmeticError("no message of ours has such a field")
        found.append((tag >> 3, "#" if isinstance(value, int) and value > 1 << 32 else value))
    return sorted(found, key=repr)  # members are ordered by their random ids


def read_varint(message, offset):
    """Returns the varint at `offset` and the offset after it."""
    end = offset
    while message[end] > 127:
        end += 1
    digits = enumerate(message[offset : end + 1])
    return sum((byte & 127) << 7 * number for number, byte in digits), end + 1


@pytest.mark.slow
def test_protobuf_decoding_helper_masks_random_ids():
    reply = RangeResponse(header=ResponseHeader(cluster_id=2**63, revision=300), kvs=[KeyValue(key=b"a")], count=1)
    assert decode_fields(reply.SerializeToString()) == [(1, [(1, "#"), (3, 300)]), (2, [(1, b"a")]), (4, 1)]


@pytest.mark.parametrize("output_format", ALL_FORMATS)
@pytest.mark.full
def test_every_output_format_matches_etcdctl(servers, monkeypatch, output_format):
    common = {"FORMAT": output_format, "NUMBER": str(2 + ALL_FORMATS.index(output_format))}
    with ThreadPoolExecutor(1) as pool:
        for item in LINES:
            line, stdin = (fill_placeholders(text, common) for text in ((item, "") if isinstance(item, str) else item))
            formats = parse_command_line(ROOT, shlex.split(line)).command.formats
            if item in LOOKUP_BEFORE:
                names = [placeholder_values(server) for server in servers]
            if (formats and output_format not in formats) or (item, output_format) in KNOWN_DIFFERENCES:
                continue
            if line.startswith("member "):
                for server in servers:
                    wait_for_previous_change(server)
            our_line, their_line = (f"-w {output_format} {fill_placeholders(line, found)}" for found in names)
            theirs = pool.submit(run, ETCDCTL, servers[1], their_line, stdin)
            results = (run_in_process(servers[0].address, our_line, stdin, monkeypatch), theirs.result())
            if output_format == "protobuf" and formats:
                actual, expected = (
                    (
                        result.status,
                        decode_fields(mask_addresses(result.out, server).encode("utf-8", "surrogateescape")),
                    )
                    for result, server in zip(results, servers, strict=True)
                )
            else:
                actual, expected = (comparable(result, server) for result, server in zip(results, servers, strict=True))
            assert actual == expected, line


@pytest.mark.parametrize("item", LINES, ids=lambda item: str(item).partition("=http")[0])
def test_unsupported_output_format_is_rejected_before_connecting(monkeypatch, item):
    line = fill_placeholders(
        item if isinstance(item, str) else item[0], {"LEASE": "1", "LEADER": "1", "MEMBER": "1", "NUMBER": "1"}
    )
    formats = parse_command_line(ROOT, shlex.split(line)).command.formats
    for output_format in set(ALL_FORMATS) - set(formats) if formats else ():
        result = run_in_process("unix:/does/not/exist", f"-w {output_format} {line}", "a\n", monkeypatch)
        assert (result.status, result.error) == (4, f"Error: {output_format} not supported as output format"), line
