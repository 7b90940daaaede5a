"""Runs differential tests through a proxy, in a pytest subprocess."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEADLINE_S = 900.0
"""It only ends a run that hangs. A whole suite takes minutes beside other tests, and each call has its own deadline."""


def start_pytest(proxy: str, rows: tuple[str, ...], **environment: str) -> subprocess.Popen[str]:
    """Runs these differential test files through the proxy."""
    files = [f"tests/differential/test_{name}.py" for name in rows]
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", "--tb=short", "-p", "no:cacheprovider", *files],
        cwd=ROOT,
        env={**os.environ, **environment, "KVORUM_PROXY": proxy, "KVORUM_FULL": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def expect_success(*runs: subprocess.Popen[str]) -> None:
    try:
        outputs = [run.communicate(timeout=DEADLINE_S)[0] for run in runs]
    finally:
        for run in runs:
            run.kill()
            run.wait()
    for run, text in zip(runs, outputs, strict=True):
        assert run.returncode == 0, _abridged(text)


def _abridged(report: str) -> str:
    """The names of the failed rows, then the start of the first failure: a long diff would hide both."""
    names = [line.partition(" - ")[0] for line in report.splitlines() if line.startswith(("FAILED ", "ERROR "))]
    return "\n".join([*names, report[:6000]])
