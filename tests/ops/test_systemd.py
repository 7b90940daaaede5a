"""The units for systemd, and the script that its timer runs."""

import os
import re
import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum.base.runtime.exit import TEMPORARY_CODE_VARIABLE
from kvorum.base.telemetry.log import Level
from kvorum.node.flags import Start, parse
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

UNITS = Path(__file__).parents[2] / "ops" / "systemd"


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_units_pass_systemd_analyze_verify(tmp_path: Path) -> None:
    """The units' programs are replaced by a stub."""
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    units = [path for path in UNITS.iterdir() if path.suffix in (".service", ".timer")]
    assert len(units) == 9
    for unit in units:
        lines = unit.read_text().splitlines(keepends=True)
        for number, line in enumerate(lines):
            if line.startswith("ExecStart="):
                lines[number] = f"ExecStart={program} {line.partition(' ')[2]}"
        (tmp_path / unit.name).write_text("".join(lines))
    command = ["systemd-analyze", "verify", "--man=no", *(str(tmp_path / unit.name) for unit in units)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    kvorum_lines = [line for line in result.stderr.splitlines() if "kvorum" in line]
    assert (result.returncode, kvorum_lines) == (0, [])


@pytest.mark.parametrize("name", ["kvorum", "kvorum-proxy"])
def test_units_may_write_the_audit_log_where_the_manual_puts_it(name: str) -> None:
    assert f"LogsDirectory={name}" in (UNITS / f"{name}.service").read_text().splitlines()
    assert f"`/var/log/{name}`" in (UNITS.parents[1] / "docs" / "operations" / "audit.md").read_text()


class SnapshotScript:
    """The script, with stub tools that record their arguments."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "snapshots"
        self.folder.mkdir()
        self._tools = folder / "tools"
        self._tools.mkdir()
        self.stub_tool("kvorumctl", 'echo "$*" > "$3"')
        self.stub_tool("kvorumutl", 'test -s "$3"')

    def stub_tool(self, name: str, script: str) -> None:
        path = self._tools / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)

    def run(self, count: int | str, endpoints: str = "", **environ: str) -> int:
        result = subprocess.run(
            [str(UNITS / "kvorum-snapshot"), str(self.folder), str(count)],
            env={**os.environ, "KVORUM_TOOLS": str(self._tools), "ETCDCTL_ENDPOINTS": endpoints, **environ},
            timeout=DEADLINE_S,
            check=False,
        )
        return result.returncode

    def names(self) -> list[str]:
        return sorted(path.name for path in self.folder.iterdir())


def test_snapshot_script_keeps_only_newest_snapshots(tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    old = [f"snapshot-2026010{day}T000000Z.db" for day in range(1, 6)]
    for name in (*old, "notes.txt"):
        (snapshots.folder / name).touch()
    assert snapshots.run(3) == 0
    names = snapshots.names()
    assert names[:3] == ["notes.txt", *old[3:]]
    assert len(names) == 4
    assert (snapshots.folder / names[3]).read_text().startswith("snapshot save ")


@pytest.mark.parametrize(("tool", "script"), [("kvorumctl", 'echo half > "$3"; exit 1'), ("kvorumutl", "exit 1")])
def test_failed_snapshot_deletes_no_older_snapshot(tool: str, script: str, tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    (snapshots.folder / "snapshot-20260101T000000Z.db").touch()
    snapshots.stub_tool(tool, script)
    assert snapshots.run(1) != 0
    assert snapshots.names() == ["snapshot-20260101T000000Z.db"]


def test_snapshot_script_tries_next_endpoint_when_one_fails(tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    snapshots.stub_tool("kvorumctl", 'test "$ETCDCTL_ENDPOINTS" = b:2379 && echo "$ETCDCTL_ENDPOINTS" > "$3"')
    assert snapshots.run(1, "a:2379,b:2379,c:2379") == 0
    (name,) = snapshots.names()
    assert (snapshots.folder / name).read_text() == "b:2379\n"


def test_snapshot_script_prefers_kvorumctl_endpoints(tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    snapshots.stub_tool("kvorumctl", 'test "$KVORUMCTL_ENDPOINTS" = b:2379 && echo saved > "$3"')
    assert snapshots.run(1, "c:2379", KVORUMCTL_ENDPOINTS="a:2379,b:2379") == 0


@pytest.mark.parametrize("retention", ["7d", "168h"])
def test_snapshot_script_deletes_two_snapshots_older_than_a_period(retention: str, tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    old = [f"snapshot-{datetime.now(UTC) - timedelta(days):%Y%m%dT%H%M%SZ}.db" for days in (10, 9, 8, 6)]
    for name in old:
        (snapshots.folder / name).touch()
    for remaining in (old[2:], old[3:]):
        assert snapshots.run(retention) == 0
        assert [name for name in snapshots.names() if name in old] == remaining


def test_snapshot_script_keeps_the_new_snapshot_beside_one_from_a_wrong_clock(tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    (snapshots.folder / "snapshot-29990101T000000Z.db").touch()
    assert snapshots.run(1) == 0
    assert (snapshots.folder / snapshots.names()[0]).read_text().startswith("snapshot save ")


@pytest.mark.parametrize("retention", ["0", "0d", "-1", "week", "1.5"])
def test_snapshot_script_rejects_invalid_retention(retention: str, tmp_path: Path) -> None:
    snapshots = SnapshotScript(tmp_path)
    (snapshots.folder / "snapshot-20260101T000000Z.db").touch()
    assert snapshots.run(retention) == 2
    assert snapshots.names() == ["snapshot-20260101T000000Z.db"]


def test_snapshot_script_reports_its_result_as_metrics(tmp_path: Path) -> None:
    snapshots, file = SnapshotScript(tmp_path), tmp_path / "snapshot.prom"

    def run() -> tuple[int, list[float]]:
        code = snapshots.run(1, KVORUM_SNAPSHOT_METRICS=str(file))
        return code, [family.samples[0].value for family in text_string_to_metric_families(file.read_text())]

    succeeded = run()
    saved_s = int((snapshots.folder / snapshots.names()[0]).stat().st_mtime)
    assert succeeded == (0, [0, saved_s])
    snapshots.stub_tool("kvorumutl", "exit 1")
    assert run() == (1, [1, saved_s])


@pytest.mark.parametrize("name", ["kvorum", "kvorum-proxy", "kvorum-gateway", "kvorum-backup", "kvorum-replica"])
def test_units_restart_only_after_a_temporary_failure(name: str) -> None:
    unit = (UNITS / f"{name}.service").read_text()
    (code,) = re.findall(rf"^Environment={TEMPORARY_CODE_VARIABLE}=(\d+)$", unit, re.MULTILINE)
    (final_codes,) = re.findall(r"^RestartPreventExitStatus=(.*)$", unit, re.MULTILINE)
    assert "1" in final_codes.split() and code not in final_codes.split()


def test_bundled_member_config_parses_without_warnings() -> None:
    path = UNITS / "member.yaml"
    started = parse(["kvorum", f"--config-file={path}"], {}, read_file=lambda name: Path(name).read_bytes())
    assert isinstance(started, Start), started
    assert [note for note in started.log_records if note.level is not Level.INFO] == []
    assert started.config.data_dir == "/var/lib/kvorum"
    assert started.config.join.secret_file == "/etc/kvorum/cluster.pem"
    assert str(started.config.initial_advertise_peer_urls[0]) in started.config.join.peer_urls
