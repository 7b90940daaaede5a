"""`snapshot status` and `hashkv` report the same as etcdutl and the members, for snapshots of kvorum and of etcd."""

import json
import subprocess
from pathlib import Path

import pytest

from kvorum.base.cli.tables import format_size
from loadtest.harness.launcher import Kind, running
from tests.kvorum.utl.commands import fill, hash_kv, save, tool

pytestmark = pytest.mark.live

KVORUM, ETCD = Kind.KVORUM, Kind.ETCD


@pytest.fixture(scope="module", params=[KVORUM, ETCD], ids=lambda kind: kind.value)
def saved(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> tuple[Path, tuple[int, int, int]]:
    """A snapshot, and the HashKV result of its store."""
    with running(request.param) as server:
        fill(server.address)
        return save(server.address, tmp_path_factory.mktemp("saved") / "snapshot.db"), hash_kv(server.address)


@pytest.fixture
def file(saved: tuple[Path, tuple[int, int, int]]) -> Path:
    return saved[0]


@pytest.mark.slow
def test_snapshot_status_matches_etcdutl(file: Path) -> None:
    """Only live keys are counted, as in 3.7. etcdutl 3.5 counts all rows and reports no version."""
    ours, theirs = (json.loads(tool(kind, "snapshot", "status", file, "-w", "json").stdout) for kind in Kind)
    assert (ours.pop("totalKey"), ours.pop("version")) == (59 + 1, "")
    del theirs["totalKey"]
    assert ours == theirs


@pytest.mark.smoke
def test_snapshot_status_prints_simple_json_fields_and_table_formats(file: Path) -> None:
    def printed(*arguments: str) -> str:
        result: subprocess.CompletedProcess[str] = tool(KVORUM, "snapshot", "status", file, *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    report = json.loads(printed("-w=json"))
    total = format_size(report["totalSize"])
    assert printed() == f"{report['hash']:x}, {report['revision']}, 60, {total}, \n"
    assert printed("--write-out=fields").splitlines() == [
        f'"Hash" : {report["hash"]}',
        f'"Revision" : {report["revision"]}',
        '"Keys" : 60',
        f'"Size" : {report["totalSize"]}',
        '"Version" : ',
    ]
    top, names, _, row, bottom = printed("-w", "table").splitlines()
    assert [name.strip() for name in names.strip("│").split("│")] == [
        "HASH",
        "REVISION",
        "TOTAL KEYS",
        "TOTAL SIZE",
        "VERSION",
    ]
    assert [cell.strip() for cell in row.strip("│").split("│")][:4] == printed().split(", ")[:4]
    assert len(top) == len(names) == len(row) == len(bottom)


@pytest.mark.smoke
def test_offline_hashkv_matches_the_member_and_leaves_the_file_unchanged(
    saved: tuple[Path, tuple[int, int, int]],
) -> None:
    """The file is not modified, so it can still be restored."""
    file, (checksum, revision, compacted) = saved
    before = file.read_bytes()

    def printed(*arguments: str) -> str:
        result = tool(KVORUM, "hashkv", file, *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    assert printed() == f"{checksum}, {revision}, {compacted}\n"
    report = {"hash": checksum, "hashRevision": revision, "compactRevision": compacted}
    assert json.loads(printed("-w", "json", "--rev", str(revision))) == report
    fields = f'"Hash" : {checksum}\n"Hash revision" : {revision}\n"Compact revision" : {compacted}\n'
    assert printed("-w", "fields") == fields
    assert "│ HASH REVISION │" in printed("-w", "table")
    assert file.read_bytes() == before
    failed = tool(KVORUM, "hashkv", file, "--rev", str(compacted - 1))
    assert (failed.returncode, failed.stderr) == (1, "Error: mvcc: required revision has been compacted\n")


@pytest.mark.slow
def test_snapshot_status_rejects_empty_truncated_corrupt_and_missing_files(file: Path, tmp_path: Path) -> None:
    content = file.read_bytes()
    for name, data, reason in (
        ("empty", b"", f"{tmp_path}/empty: the file is empty"),
        ("other", b"x" * 20_000, "invalid database"),
        ("cut", content[:20_000], "the file is truncated: 20000 of "),
    ):
        (tmp_path / name).write_bytes(data)
        result = tool(KVORUM, "snapshot", "status", tmp_path / name)
        assert (result.returncode, result.stdout) == (1, "")
        assert result.stderr.startswith(f"Error: {reason}")
    changed = bytearray(content)
    for page in range(2 * 4096, len(changed) - 32, 4096):
        changed[page + 8] = 0x40  # its type
    (tmp_path / "changed").write_bytes(changed)
    result = tool(KVORUM, "snapshot", "status", tmp_path / "changed")
    assert result.returncode == 1
    assert "has the unknown type 0x40" in result.stderr
    missing = tool(KVORUM, "snapshot", "status", tmp_path / "missing")
    assert missing.stderr == f"Error: stat {tmp_path}/missing: no such file or directory\n"


@pytest.mark.slow
def test_snapshot_status_rejects_missing_argument_and_unknown_format(file: Path) -> None:
    for arguments, code, reason in (
        ([], 128, "snapshot status requires exactly one argument"),
        ([file, "-w", "xml"], 4, "unsupported output format"),
    ):
        result = tool(KVORUM, "snapshot", "status", *arguments)
        assert (result.returncode, result.stderr) == (code, f"Error: {reason}\n")
