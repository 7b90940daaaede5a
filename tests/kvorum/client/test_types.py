"""Users who check their types strictly find nothing to complain of in the library."""

import os
import subprocess
import sys
from pathlib import Path

from tests.kvorum.client.test_docs import examples

ROOT = Path(__file__).parents[3]


def test_users_programs(tmp_path):
    programs = {
        "program.py": Path(__file__).with_name("program.py").read_text(),
        "docs.py": "".join(code.lstrip("\n") for code in examples(tls=False)),
        "docs_tls.py": "".join(examples(tls=True)),
    }
    programs |= {path.name: path.read_text() for path in ROOT.glob("docs/examples/*.py")}
    for name, code in programs.items():
        tmp_path.joinpath(name).write_text(code)
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--config-file=", f"--cache-dir={tmp_path}", *programs],
        cwd=tmp_path,
        env={**os.environ, "MYPYPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
