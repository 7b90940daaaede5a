"""The syntax of a cluster file."""

import pytest

from kvorum import KeyspaceSettings
from kvorum.ctl.admin.accounts import Scope
from kvorum.ctl.subcommands.declarative.model import InvalidFile
from kvorum.ctl.subcommands.declarative.reader import read_declaration
from tests.docs.citations import ROOT


def problems(text):
    with pytest.raises(InvalidFile) as raised:
        read_declaration(text if isinstance(text, bytes) else text.encode())
    return raised.value.problems


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        ("# nothing", 1, "the file is empty"),
        ("- quota: 1", 1, "must be a mapping"),
        ("quota: 1GiB\nqouta: 1GiB", 2, 'unknown key "qouta": did you mean quota?'),
        ("weight: 3", 1, "the file takes cluster,"),
        ("quota: 1GiB\n\nquota: 2GiB", 3, "already defined in line 1"),
        ("quota: 8,5GiB", 1, "quota must be a size"),
        ("quota:", 1, "quota has no value"),
        ("quota: !env SIZE", 1, "cannot have the tag !env"),
        ("quota: 1GiB\n---\nquota: 2GiB", 3, "a second YAML document"),
        ("users:\n\talice: {}", 2, "invalid YAML"),
        (b"users:\n  caf\xe9: {}", 2, "must be UTF-8"),
        ("auto-compaction-mode: revision", 1, "needs auto-compaction-retention"),
        ("auto-compaction-retention: 8\nauto-compaction-mode: [x]", 2, "single value"),
        ("auto-compaction-retention: 8\nauto-compaction-mode: hours", 2, "periodic or revision"),
        ("auto-compaction-mode: revision\nauto-compaction-retention: 8h", 2, "a count in the mode revision"),
        (f"auto-compaction-mode: revision\nauto-compaction-retention: {'9' * 30}", 2, "a count in the mode"),
        ("keyspaces:\n  Shop: {}", 2, "invalid name"),
        ("keyspaces:\n  a:\n    weight: 1001", 3, "between 1 and 1000"),
        ("keyspaces:\n  a:\n    watches: -1", 3, "an integer from 0"),
        ("keyspaces:\n  a:\n    authority: https://a", 3, "HOST or HOST:PORT"),
        ("keyspaces:\n  a:\n    common-name:", 3, "[] for none"),
        ("keyspaces:\n  a:\n    revoke-certificate: a.pem", 3, "no revocations"),
        ("keyspaces:\n  a: &a\n    <<: *a", 3, "into itself"),
        ("users:", 1, "{} for none"),
        ("users:\n  a: {password: x}", 2, "no passwords"),
        ("users:\n  a:\n    roles:", 3, "[] for none"),
        ("users:\n  a*: {}", 2, "add `pattern: true`"),
        ("users:\n  a: {pattern: true}", 2, 'followed by one "*"'),
        ("users:\n  a*: {pattern: maybe}", 2, "true or false"),
        ("users:\n  a*: {pattern: true, roles: [root]}", 2, "cannot have the root role"),
        ("roles:\n  root: []", 2, "cannot be declared"),
        ("roles:\n  r:", 2, "[] for none"),
        ("roles:\n  r:\n    - read", 3, "must be a mapping"),
        ("roles:\n  r:\n    - {read: a, write: a}", 3, "exactly one of"),
        ("roles:\n  r:\n    - {read: a, prefix: true, end: b}", 3, "only one of"),
        ("roles:\n  r:\n    - read: a\n      prefx: true", 4, "did you mean prefix?"),
        ("roles:\n  r:\n    - {read: {user}}", 3, "quote it"),
        ("roles:\n  r:\n    - {read: '/{user}', prefix: true, per-user: true}", 3, 'followed by "/"'),
    ],
)
def test_invalid_file_is_rejected_with_the_line_and_the_cause(text, line, problem):
    ((found_line, found),) = problems(text)
    assert found_line == line and problem in found


def test_all_problems_are_reported_in_order():
    assert [line for line, _ in problems("keyspaces:\n  a: {quota: x}\n  b: {what: 1}\nquota: y")] == [2, 3, 4]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_values_are_read_as_text_with_anchors_in_any_unicode_encoding(encoding):
    text = """
keyspaces:
  010: &small {quota: 1Gi, auto-compaction-retention: 010, common-name: [no, 1.10, "a,é"]}
  no: {<<: *small, quota: 5MB, authority: "A:1, b"}
roles:
  r: [{read: 1e3}, {write: 1e3}, {read: "", prefix: yes}, {write: !!binary /w==, from-key: True}]
"""
    declaration = read_declaration(text.replace("\n", "\r\n").encode(encoding))
    small = KeyspaceSettings(1 << 30, 36_000, 0, common_names=("no", "1.10", "a,é"))
    assert {name: declared.values for name, declared in declaration.keyspaces.items()} == {
        "010": small,
        "no": small._replace(quota_bytes=5 * 10**6, authorities=("a:1", "b")),
    }
    expected = {Scope(b"1e3"): "readwrite", Scope(b"\0", b"\0"): "read", Scope(b"\xff", b"\0"): "write"}
    assert declaration.roles["r"].permissions == expected


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("quota: 8", "means 8 bytes"),
        ("auto-compaction-retention: 3m", "means 3 minutes"),
        ("auto-compaction-retention: 10000", "means hours"),
        ("keyspaces: {a: {common-name: 'a, b'}}", "one exact name"),
        ("roles: {r: [{read: '/{user}/'}]}", "literal text"),
    ],
)
def test_probable_slip_causes_a_warning(text, warning):
    assert [warning in found for _, found in read_declaration(text.encode()).warnings] == [True]


def test_reference_page_has_a_valid_example_and_names_every_key():
    page = (ROOT / "docs/cluster-file.md").read_text()
    assert not read_declaration(page.split("```")[1].removeprefix("yaml").encode()).warnings
    for text in ("keyspaces: {a: {_: 1}}", "users: {a: {_: 1}}", "roles: {a: [{_: 1}]}"):
        keys = problems(text)[0][1].partition(" takes ")[2].split(", ")
        assert [key for key in keys if f"`{key}`" not in page and f"`{key}:" not in page] == []
