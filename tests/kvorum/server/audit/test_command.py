"""`kvorumctl audit` on prepared files."""

import gzip
import io
import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT
from kvorum.server.audit import query

pytestmark = pytest.mark.live

START_S = 1_772_373_600  # 2026-03-01T14:00:00Z


def line(second, method="Put", ops=(), source="member", **fields):
    time = datetime.fromtimestamp(START_S + second, UTC).isoformat()
    common = {"time": time, "source": source, "server": source, "keyspace": "", "method": method, "result": "ok"}
    call = {"cluster": "c1", "revision": 5, "request_bytes": 10, "response_bytes": 1, "ops": list(ops)}
    return {name: value for name, value in (common | call | fields).items() if value not in (None, [])}


def put(key):
    return {"op": "put", "key": key}


def delete(key, end, deleted=1):
    return {"op": "delete", "key": key, "range_end": end, "deleted": deleted}


def text_of(lines):
    return "".join(json.dumps(item) + "\n" for item in lines)


@pytest.fixture
def audit(tmp_path, capsys):
    def audit(*files, flags=(), output="json"):
        """Each file is a list of lines, or bytes."""
        paths = [tmp_path / f"{index}.log" for index in range(len(files))]
        for path, content in zip(paths, files, strict=True):
            path.write_bytes(content if isinstance(content, bytes) else text_of(content).encode())
        code = run(ROOT, ["audit", *map(str, paths), *flags, "-w", output])
        out, errors = capsys.readouterr()
        rows = list(map(json.loads, out.splitlines())) if output == "json" else out.splitlines()
        return SimpleNamespace(code=code, rows=rows, errors=errors)

    return audit


def column(result, name):
    return [row.get(name) for row in result.rows]


HISTORY = [
    line(0, ops=[put("a/1")], user="put"),
    line(1, ops=[put("a/2")], user="sibling"),
    line(2, ops=[put("a/1")], user="neighbour", keyspace="other"),
    line(3, "Range", [{"op": "get", "key": "a/1"}], user="reader"),
    line(4, "DeleteRange", [delete("a/", "a0", 0)], user="nothing"),
    line(5, "DeleteRange", [delete("b", "\\x00")], user="above"),
    line(60, "DeleteRange", [delete("\\x00", "\\x00")], user="all"),
    line(61, ops=[put("a\\xff\\x0a")], user="binary"),
]


@pytest.mark.parametrize(
    ("flags", "users"),
    [
        (["--key=a/1"], "put neighbour all"),
        (["--key=a/1", "--keyspace="], "put all"),
        (["--key=a/1", "--keyspace=other"], "neighbour"),
        (["--key=a/1", "--reads", "--keyspace="], "put reader all"),
        (["--key=a/", "--prefix"], "put sibling neighbour all"),
        (["--key=", "--prefix", "--since=2026-03-01T14:00:05Z"], "above all binary"),
        (["--key=a\udcff\n"], "all binary"),
        (["--key=a\\xff\\x0a"], "all binary"),
        (["--user=reader"], "reader"),
    ],
)
def test_filters_select_the_calls(audit, flags, users):
    assert column(audit(HISTORY, flags=flags), "user") == users.split()


def test_credentials_in_the_environment_are_not_filters(audit, monkeypatch):
    monkeypatch.setenv("KVORUMCTL_KEY", "client.key")
    monkeypatch.setenv("ETCDCTL_USER", "root:secret")
    assert column(audit(HISTORY, flags=["--user=put"]), "user") == ["put"]


def test_keyspace_in_the_environment_is_a_filter_that_the_flag_overrides(audit, monkeypatch):
    monkeypatch.setenv("KVORUMCTL_KEYSPACE", "shop")
    lines = [line(0, ops=[put("k")], keyspace=name, user=name) for name in ("shop", "other")]
    assert column(audit(lines), "user") == ["shop"]
    assert column(audit(lines, flags=["--keyspace=other"]), "user") == ["other"]


def test_truncated_key_matches_the_keys_that_it_may_be(audit):
    assert audit([line(0, ops=[put("long") | {"truncated": True}])], flags=["--key=longer"]).rows


MEMBER = line(0, ops=[put("k")], user="alice", certificate="proxy", client="10.0.0.2:1")
PROXY = line(-30, ops=[put("k")], source="proxy", certificate="app", tenant="shop", client="10.0.0.9:2")


@pytest.mark.parametrize("files", [([MEMBER], [PROXY]), ([MEMBER, PROXY],), ([PROXY, MEMBER],)])
def test_lines_of_member_and_proxy_are_joined_in_any_order(audit, files):
    (row,) = audit(*files, flags=["--user=app", "--key=k"]).rows
    assert (row["user"], row["tenant"], row["client"]) == ("alice", "shop", "10.0.0.9:2")
    assert row["via"] == {"server": "proxy", "certificate": "proxy", "client": "10.0.0.2:1"}


@pytest.mark.parametrize(
    "other",
    [{"cluster": "c2"}, {"keyspace": "other"}, {"revision": 6}, {"ops": [put("j")]}, {"time": line(3600)["time"]}],
)
def test_lines_of_different_writes_are_not_joined(audit, other):
    assert column(audit([MEMBER], [PROXY | other]), "via") == [None, None]


@pytest.mark.parametrize("outcome", [{}, {"result": "unknown", "cluster": None, "revision": None}])
def test_keys_of_a_revocation_get_its_caller_but_those_of_an_expiry_none(audit, outcome):
    keys = {"ops": [{"op": "delete", "key": "k"}], "request_bytes": None, "lease": "1"}
    lines = [
        line(0, "LeaseRevoke", **keys),
        line(1, "LeaseRevoke", lease="1", user="alice", **outcome),
        line(2, "LeaseRevoke", lease="2", user="bob"),
        line(3, "LeaseExpire", **keys, revision=9),
    ]
    assert column(audit(lines, flags=["--key=k"]), "user") == ["alice", None]


def test_delete_is_not_attributed_to_a_client_that_deleted_nothing_at_its_revision(audit):
    real, empty = ({"method": "DeleteRange", "ops": [delete("a", "b", deleted)]} for deleted in (1, 0))
    members = [line(0, **real), line(0.1, **empty)]
    proxies = [line(0.2, **empty, source="proxy", client="late"), line(0.3, **real, source="proxy", client="first")]
    rows = audit(members, proxies).rows
    assert [(row["ops"][0]["deleted"], row["client"]) for row in rows] == [(1, "first"), (0, "late")]


def test_transaction_is_joined_by_its_first_effective_write(audit):
    nothing = delete("a", "b", 0)
    direct = line(0, "Txn", [nothing, put("k")], client="writer")
    assert column(audit([direct], [line(0, "Txn", [nothing], "proxy", client="other")]), "client") == [
        "writer",
        "other",
    ]


def test_equal_calls_of_different_users_keep_their_own_clients(audit):
    denied = {"ops": [put("k")], "result": "denied", "error": "no", "revision": None}
    members = [line(0, user=user, **denied) for user in ("alice", "bob")]
    proxies = [line(1, source="proxy", user=user, client=f"{user}'s", **denied) for user in ("bob", "alice")]
    assert column(audit(members, proxies), "client") == ["alice's", "bob's"]


def test_keys_of_a_revocation_are_not_attributed_to_a_later_lease_with_its_id(audit):
    keys = line(0, "LeaseRevoke", [{"op": "delete", "key": "k"}], request_bytes=None, lease="1")
    calls = [line(second, "LeaseRevoke", lease="1", user=user) for second, user in ((1, "alice"), (2, "bob"))]
    assert column(audit([keys, *calls], flags=["--key=k"]), "user") == ["alice"]


def test_revocation_of_more_keys_than_the_window_has_operations_names_its_caller(audit, monkeypatch):
    monkeypatch.setattr(query, "WINDOW_OPS", 100)
    parts = [[{"op": "delete", "key": f"{part}/{number}"} for number in range(100)] for part in range(10)]
    keys = [line(0, "LeaseRevoke", ops, request_bytes=None, lease="1") for ops in parts]
    result = audit(
        [*keys, line(1, "LeaseRevoke", lease="1", user="alice")], flags=["--key=", "--prefix", "--user=alice"]
    )
    assert column(result, "ops") == parts


def test_memory_is_bounded_by_the_window(monkeypatch):
    monkeypatch.setattr(query, "WINDOW_OPS", 20)
    read = []

    def entries():
        for number in range(200):
            for base in (MEMBER, PROXY):
                read.append(number)
                yield query.Entry(number, base | {"revision": number})

    for number, (_, row) in enumerate(query.select(entries(), query.Selection())):
        assert row["revision"] == number and "via" in row and read[-1] <= number + 20


@pytest.mark.parametrize(
    ("by", "ranking"),
    [
        ("user", [("bob", 2), ("alice", 1)]),
        ("client", [("10.0.0.3", 2), ("app@10.0.0.9", 1)]),
        ("prefix", [("/registry/pods/", 2), ("", 1)]),
    ],
)
def test_top_counts_a_proxied_call_once(audit, by, ranking):
    direct = [line(n, ops=[put(f"/registry/pods/ns/{n}")], user="bob", client=f"10.0.0.3:{n}") for n in (1, 2)]
    result = audit([MEMBER, *direct], [PROXY], flags=[f"--top={by}"])
    assert [(row[by], row["calls"]) for row in result.rows] == ranking


PLAIN = text_of(HISTORY)


@pytest.mark.parametrize(
    "content",
    [
        gzip.compress(PLAIN.encode()),
        PLAIN.encode("utf-16"),
        PLAIN.replace("\n", "\r\n\r\n").encode("utf-8-sig"),
        PLAIN.rstrip().encode(),
        "".join(f"audit.log:{row}\n" for row in PLAIN.splitlines()).encode(),
        PLAIN.replace("\n", "", 1).encode(),
    ],
    ids=["gzip", "utf-16", "windows", "no final newline", "grep", "lost newline"],
)
def test_saved_forms_of_a_log_give_the_same_result(audit, content):
    assert audit(content) == audit(HISTORY)


def test_standard_input_is_read(audit, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(gzip.compress(PLAIN.encode())))))
    assert audit(flags=["-"]).rows == HISTORY


def test_torn_and_invalid_lines_and_gaps_are_warnings(audit):
    invalid = text_of([line(0, ops=["key"]), line(0, user=1), [], line(9, "Dropped", dropped=4)])
    result = audit((PLAIN[:40] + PLAIN + invalid + PLAIN[:40]).encode())
    assert (result.code, result.rows) == (0, HISTORY)
    assert "skipped 5 incomplete or invalid lines, starting at line 1" in result.errors
    assert "the server dropped 4 records" in result.errors


@pytest.mark.parametrize(
    ("content", "error"),
    [(gzip.compress(PLAIN.encode())[:-20], "damaged"), (json.dumps(HISTORY).encode(), "not an audit log")],
    ids=["gzip", "array"],
)
def test_unreadable_file_fails_after_the_others_are_shown(audit, content, error):
    result = audit(content, [MEMBER], flags=["--user=alice"])
    assert (result.code, len(result.rows)) == (1, 1) and error in result.errors


def test_table_names_ranges_and_shows_no_control_characters(audit):
    lines = [*HISTORY[4:], line(70, ops=[put("\x1b[2J")], user="eve\x9b")]
    heading, *rows = audit(lines, output="simple").rows
    assert heading.split() == ["TIME", "KEYSPACE", "REVISION", "USER", "CLIENT", "METHOD", "RESULT", "DETAILS"]
    assert [row[heading.index("DETAILS") :] for row in rows] == [
        'delete prefix "a/" (0 deleted)',
        'delete from "b" (1 deleted)',
        "delete all keys (1 deleted)",
        r'put "a\xff\x0a"',
        r'put "\x1b[2J"',
    ]
    assert all(map(str.isprintable, rows))


@pytest.mark.parametrize("flag", ["--prefix", "--key=", "--top=key", "--depth=3", "--since=noon"])
def test_invalid_flags_are_rejected(audit, flag):
    result = audit(HISTORY, flags=[flag])
    assert (result.code, result.rows) == (128, []) and flag.partition("=")[0] in result.errors


@pytest.mark.parametrize(
    ("flags", "users"),
    [
        (["--keyspace=-", "--key=a/1", "--until=2026-03-01 14:00:59 UTC"], ["put"]),
        (["--since=2026-03-01T14:00:01Z", "--until=2026-03-01T14:00:02.000Z"], ["sibling", "neighbour"]),
        (["--user=-"], [None]),
        (["--key=a\\xff\\n", "--user=binary"], ["binary"]),
    ],
)
def test_values_as_the_table_prints_them_select_their_lines(audit, flags, users):
    assert column(audit([*HISTORY, line(62.0005, ops=[put("z")])], flags=flags), "user") == users


@pytest.mark.parametrize(
    ("flags", "code", "cause"),
    [
        (["--since=2999-01-01"], 128, "--since is in the future"),
        (["--since=1m", "--until=1 hour ago"], 128, "is before --since"),
        (["--until=soon"], 128, "--until: 'soon' is not a time"),
        (["--keyspace=default"], 0, "No line matches. The files have only the keyspaces -, other."),
        (["--since=now"], 0, "No line matches. The files cover 2026-03-0"),
        (["--keyspace=other", "--cert=root.pem", f"--key={__file__}"], 0, "not a TLS key file"),
        (["--user=root:secret"], 0, "--user takes a name without a password"),
        (["--keyspace=other", "--key=a/"], 0, "add --prefix"),
    ],
)
def test_empty_selection_names_its_cause(audit, flags, code, cause):
    result = audit(HISTORY, flags=flags)
    assert (result.code, result.rows) == (code, []) and cause in result.errors


@pytest.mark.parametrize(
    ("before", "after", "count"),
    [
        ("--cert=root.pem --key root.key", "", len(HISTORY)),
        ("--cert=root.pem --key=root.key --user=root", "--key=a/2", 2),
        ("--user=root:secret --keyspace=other", "", 1),
        ("--user=put", "", 1),
    ],
)
def test_credentials_from_an_alias_are_not_filters(tmp_path, capsys, before, after, count):
    (path := tmp_path / "audit.log").write_text(text_of(HISTORY))
    assert run(ROOT, [*before.split(), "audit", str(path), "-wjson", *after.split()]) == 0
    out, errors = capsys.readouterr()
    assert len(out.splitlines()) == count and ("ignoring --" in errors) == ("root" in before) and "secret" not in errors


@pytest.mark.slow
def test_non_ascii_key_prints_in_an_ascii_locale(tmp_path):
    (path := tmp_path / "audit.log").write_text(text_of([line(0, ops=[put('käse"\\x0a')])]))
    environment = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-m", "kvorum.ctl.command", "audit", path, "--key=käse", "--prefix"]
    assert 'put "käse\\"\\x0a"'.encode() in subprocess.check_output(command, env=environment)
