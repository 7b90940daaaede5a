"""`snapshot status` and `hashkv` tell of files of both kinds what the reference's tools and members tell."""

import json
import subprocess
from pathlib import Path

import pytest

from kvorum.cli.tables import format_size
from loadtest.harness.launcher import Kind, running
from tests.kvorum.utl.commands import fill, hash_kv, save, tool

KVORUM, REFERENCE = Kind.KVORUM, Kind.ETCD


@pytest.fixture(scope="module", params=[KVORUM, REFERENCE], ids=lambda kind: kind.value)
def saved(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> tuple[Path, tuple[int, int, int]]:
    """A snapshot, and what HashKV said of its store."""
    with running(request.param) as server:
        fill(server.address)
        return save(server.address, tmp_path_factory.mktemp("saved") / "snapshot.db"), hash_kv(server.address)


@pytest.fixture
def file(saved: tuple[Path, tuple[int, int, int]]) -> Path:
    return saved[0]


def test_the_same_figures(file: Path) -> None:
    """The keys are counted as by 3.7: those that live. The reference here counts all rows, and knows no version."""
    ours, theirs = (json.loads(tool(kind, "snapshot", "status", file, "-w", "json").stdout) for kind in Kind)
    assert (ours.pop("totalKey"), ours.pop("version")) == (59 + 1, "")
    del theirs["totalKey"]
    assert ours == theirs


def test_formats(file: Path) -> None:
    def printed(*arguments: str) -> str:
        done: subprocess.CompletedProcess[str] = tool(KVORUM, "snapshot", "status", file, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    told = json.loads(printed("-w=json"))
    total = format_size(told["totalSize"])
    assert printed() == f"{told['hash']:x}, {told['revision']}, 60, {total}, \n"
    assert printed("--write-out=fields").splitlines() == [
        f'"Hash" : {told["hash"]}',
        f'"Revision" : {told["revision"]}',
        '"Keys" : 60',
        f'"Size" : {told["totalSize"]}',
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


def test_hashkv(saved: tuple[Path, tuple[int, int, int]]) -> None:
    """As the member answers it; the file stays as it was, and can still be restored."""
    file, (checksum, revision, compacted) = saved
    before = file.read_bytes()

    def printed(*arguments: str) -> str:
        done = tool(KVORUM, "hashkv", file, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert printed() == f"{checksum}, {revision}, {compacted}\n"
    told = {"hash": checksum, "hashRevision": revision, "compactRevision": compacted}
    assert json.loads(printed("-w", "json", "--rev", str(revision))) == told
    fields = f'"Hash" : {checksum}\n"Hash revision" : {revision}\n"Compact revision" : {compacted}\n'
    assert printed("-w", "fields") == fields
    assert "│ HASH REVISION │" in printed("-w", "table")
    assert file.read_bytes() == before
    refused = tool(KVORUM, "hashkv", file, "--rev", str(compacted - 1))
    assert (refused.returncode, refused.stderr) == (1, "Error: mvcc: required revision has been compacted\n")


def test_files_that_are_none(file: Path, tmp_path: Path) -> None:
    content = file.read_bytes()
    for name, data, reason in (
        ("empty", b"", f"{tmp_path}/empty: the file is empty"),
        ("other", b"x" * 20_000, "invalid database"),
        ("cut", content[:20_000], "the file is truncated: 20000 of "),
    ):
        (tmp_path / name).write_bytes(data)
        done = tool(KVORUM, "snapshot", "status", tmp_path / name)
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr.startswith(f"Error: {reason}")
    changed = bytearray(content)
    for page in range(2 * 4096, len(changed) - 32, 4096):
        changed[page + 8] = 0x40  # its type
    (tmp_path / "changed").write_bytes(changed)
    done = tool(KVORUM, "snapshot", "status", tmp_path / "changed")
    assert done.returncode == 1
    assert "has the unknown type 0x40" in done.stderr
    missing = tool(KVORUM, "snapshot", "status", tmp_path / "missing")
    assert missing.stderr == f"Error: stat {tmp_path}/missing: no such file or directory\n"


def test_arguments_that_are_wrong(file: Path) -> None:
    for arguments, code, reason in (
        ([], 128, "snapshot status requires exactly one argument"),
        ([file, "-w", "xml"], 4, "unsupported output format"),
    ):
        done = tool(KVORUM, "snapshot", "status", *arguments)
        assert (done.returncode, done.stderr) == (code, f"Error: {reason}\n")
