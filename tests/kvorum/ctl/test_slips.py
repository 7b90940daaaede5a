"""A value that is probably mistyped is reported as it was understood, and an ordinary one is not."""

import json
from pathlib import Path

import pytest

from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process

ISSUE = "secret issue cluster.pem --out=out"
UPDATE = "keyspace update shop"


@pytest.fixture(scope="module")
def server():
    with start_in_process() as server:
        assert ctl(server, "keyspace create shop").status == 0
        yield server


@pytest.fixture
def run(server, tmp_path, monkeypatch):
    def run(line, status=0):
        result = ctl(server, line)
        assert result.status == status, result
        return result

    monkeypatch.chdir(tmp_path)
    run("secret create cluster.pem")
    return run


@pytest.mark.parametrize(
    ("line", "slip", "words", "ordinary"),
    [
        (f"{ISSUE} a --validity", "12m", "12 minutes", "12h"),
        (f"{ISSUE} a b --spread", "2m", "2 minutes", "60d"),
        (f"{UPDATE} --quota", "500", "500 bytes", "500MB"),
        (f"{UPDATE} --write-bytes-per-second", "10", "10 bytes", "0"),
        (f"{UPDATE} --read-bytes-per-second", "20", "20 bytes", "64KiB"),
        (f"{UPDATE} --requests-per-second", "0.1", "one call in 10 seconds", "5"),
        (f"{UPDATE} --auto-compaction-retention", "1m", "1 minute:", "5m"),
        (f"{UPDATE} --auto-compaction-retention", "5000", "5000 hours", "72"),
        (f"{UPDATE} --common-name", "a,b", "one exact name: a,b", "'Shop App'"),
    ],
)
def test_only_the_unlikely_value_is_reported_in_words(run, line, slip, words, ordinary):
    assert words in run(f"{line}={slip}").errors
    assert not run(f"{line}={ordinary}").errors


@pytest.mark.parametrize(("retention", "is_short"), [("3m", True), ("1h", False)])
def test_short_backup_retention_is_reported_before_the_store_is_opened(run, retention, is_short):
    errors = run(f"backup follow --retention={retention}", 128).errors
    assert errors.startswith("Warning: --retention=3m means 3 minutes" if is_short else "Error: --to is required")


def test_quota_below_the_size_is_reported(run):
    run("keyspace create full")
    run(f"--keyspace=full put k {'v' * 2000}")
    assert "with a quota of 1 KiB it rejects writes" in run("keyspace update full --quota=1KiB").errors


def test_bare_retention_is_rejected_in_revision_mode_but_a_duration_or_zero_is_not(run):
    for flags, status, expected in (
        ("5000", 128, (0, 1000)),
        ("2h", 0, (7200, 0)),
        ("2 --auto-compaction-mode=periodic", 0, (7200, 0)),
        ("0", 0, (0, 0)),
    ):
        run(f"{UPDATE} --auto-compaction-mode=revision --auto-compaction-retention=1000")
        errors = run(f"{UPDATE} --auto-compaction-retention={flags}", status).errors
        assert ("mode=revision" in errors and "=5000h" in errors) if status else not errors
        fields = json.loads(run("keyspace status shop -w json").out)
        assert (fields["retention_seconds"], fields["retention_revisions"]) == expected


def test_lines_with_more_than_a_name_are_shown_and_still_issued(run):
    lines = ["agent-1  # rack 4", '"a"', "'b'", "c,", "d ansible_host=10.0.0.1", "[web]", "- e", "f:", "10.0.0.1 g"]
    Path("names").write_text("\n".join([*lines, "# comment", "agent-2", "system:node:a", "o'hara@example.com"]))
    warnings = run(f"{ISSUE} --names-file=names").errors.splitlines()
    assert [warning.partition("exact name: ")[2] for warning in warnings] == lines
    assert len(list(Path("out").iterdir())) == len(lines) + 3


def test_mirror_of_a_prefix_without_keys_is_reported(run, server):
    run("put /app/k v")
    line = f"make-mirror {server.address} --once --prune --dest-prefix=/copy/"
    assert "no key with the prefix '/ap/', so --prune deletes" in run(f"{line} --prefix=/ap/").errors
    assert "Warning" not in run(f"{line} --prefix=/app/").errors
