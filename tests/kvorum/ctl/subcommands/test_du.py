"""`du` against members, proxies and servers without the Usage method."""

import json

import pytest

from kvorum import InvalidRequest
from kvorum.client.operator_api import USAGE
from kvorum.ctl.subcommands.data.du import NO_HISTORY, RESTRICTED, clip_ranges
from kvorum.pb.usage_pb2 import UsageRequest
from loadtest.harness.launcher import Kind
from tests.auth import enable_auth
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.fixture(scope="module", params=Kind)
def server(request):
    """Each live key's KeyValue has 100 bytes more than the key."""
    with start(request.param) as server, server.client(timeout=DEADLINE_S) as db:
        for key in ("a/x/1", "a/x/1", "a/x/2", "a/y/1", "a/z", "b/1", "c", b"\xff/1"):
            db.put(key, "v" * 90)
        db.delete("b/1")
        yield server


def rows(server, arguments):
    result = ctl(server, f"du -w json {arguments}")
    assert result.status == 0, result.errors
    return {row.pop("prefix"): tuple(row.values()) for row in json.loads(result.out)["prefixes"]}


def expected(server, table):
    """etcd's rows have only live keys."""
    return table if server.kind is Kind.KVORUM else {prefix: row[:2] for prefix, row in table.items() if row[0]}


@pytest.mark.slow
def test_prefixes_include_their_folders_and_are_sorted_by_size(server):
    table = {
        "": (6, 622, 3, 213),
        "a/": (4, 418, 1, 105),
        "a/x/": (2, 210, 1, 105),
        "b/": (0, 0, 2, 108),
        "a/y/": (1, 105, 0, 0),
        "\\xff/": (1, 103, 0, 0),
    }
    assert list(rows(server, "--depth=2").items()) == list(expected(server, table).items())
    assert list(rows(server, "a/ --depth=0")) == ["a/"]
    assert list(rows(server, "a --separator=x")) == ["a", "a/x"]
    result = ctl(server, "du a/x/")
    if server.kind is Kind.KVORUM:
        assert result == (0, "2, 210 B, 1, 105 B, a/x/\n", "")
    else:
        assert result == (0, "2, 210 B, a/x/\n", f"{NO_HISTORY}\n")
    assert "PREFIX" in ctl(server, "du -w table").out


@pytest.mark.slow
def test_proxy_counts_only_its_namespace(server):
    with start_proxy([server.address], {"namespace": "a/"}) as proxy:
        table = {"": (4, 418, 1, 105), "x/": (2, 210, 1, 105), "y/": (1, 105, 0, 0)}
        if server.kind is Kind.ETCD:  # the command measures the keys without the namespace
            table = {"": (4, 410), "x/": (2, 206), "y/": (1, 103)}
        assert rows(proxy, "") == table


def test_user_gets_only_the_ranges_that_it_may_read(server):
    with server.client(timeout=DEADLINE_S) as db:
        db.add_role("some")
        db.add_user("some", "p")
        db.grant_role("some", "some")
        db.allow("some", "read", prefix="a/x/")
        db.allow("some", "readwrite", key="a/x/2")
        db.allow("some", "read", key="c")
        db.allow("some", "write", prefix="a/y/")
        enable_auth(db, "p")
    try:
        table = {"": (3, 311, 1, 105), "a/": (2, 210, 1, 105), "a/x/": (2, 210, 1, 105)}
        assert rows(server, "--depth=2 --user=some:p") == expected(server, table)
        assert RESTRICTED in ctl(server, "du --user=some:p").errors
        assert RESTRICTED not in ctl(server, "du a/x/ --user=some:p").errors
        assert not any(rows(server, "b/ --user=some:p")["b/"])
        assert "user name is empty" in ctl(server, "du").errors
    finally:
        with server.client(user="root", password="p", timeout=DEADLINE_S) as root:
            root.disable_auth()


@pytest.mark.slow
@pytest.mark.parametrize("server", [Kind.KVORUM], indirect=True, scope="module")
def test_keyspace_is_counted_separately_over_several_pages(server):
    create_keyspace(server, "alpha")
    with server.client(keyspace="alpha", timeout=DEADLINE_S) as alpha:
        for number in range(20):
            alpha.put(f"{number:02}" * 8000 + "/", "")
        assert [row[0] for row in rows(server, "--keyspace=alpha").values()] == [20, *[1] * 20]
        page = alpha.call(USAGE, UsageRequest(key=b"\0", range_end=b"\0", depth=1, separator=b"/"))
        assert (page.keyspace, page.lineage, len(page.prefixes)) == ("alpha", 1, 17)
        for fields in ({}, {"key": b"k", "depth": 65}, {"key": b"k", "separator": b"/" * 17}):
            with pytest.raises(InvalidRequest):
                alpha.call(USAGE, UsageRequest(**fields))


@pytest.mark.parametrize("arguments", ["a b", "--depth=-1", "--depth=65", "--separator="])
def test_invalid_arguments_are_rejected(server, arguments):
    assert ctl(server, f"du {arguments}")[:2] == (128, "")


def test_overlapping_permissions_are_clipped_to_the_prefix():
    granted = [(b"a", b"c"), (b"bb", b"d"), (b"bc", b""), (b"e", b""), (b"f", b"\0"), (b"g", b"h"), (b"", b"z")]
    assert list(clip_ranges(granted, (b"b", b"x"))) == [(b"b", b"c"), (b"c", b"d"), (b"e", b""), (b"f", b"x")]
    assert list(clip_ranges(granted, (b"g", b"\0"))) == [(b"g", b"\0")]
