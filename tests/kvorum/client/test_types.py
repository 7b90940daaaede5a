"""User programs that use the client pass strict type checking."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kvorum.client.doc_examples import examples

pytestmark = pytest.mark.live

ROOT = Path(__file__).parents[3]


@pytest.mark.full
def test_user_programs_and_manual_examples_pass_strict_mypy(tmp_path):
    programs = {
        "program.py": Path(__file__).with_name("program.py").read_text(),
        "docs.py": "".join(code.lstrip("\n") for code in examples(tls=False)),
        "docs_tls.py": "".join(examples(tls=True)),
    }
    programs |= {path.name: path.read_text() for path in ROOT.glob("docs/examples/*.py")}
    for name, code in programs.items():
        tmp_path.joinpath(name).write_text(code)
    result = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--config-file=", f"--cache-dir={tmp_path}", *programs],
        cwd=tmp_path,
        env={**os.environ, "MYPYPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
