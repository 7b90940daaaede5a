"""Runs a throwaway test suite under this suite's own plugins."""

import os
import sys
from textwrap import dedent

from tests.commands import run
from tests.tiers import ROOT


def run_suite(directory, files, *flags, status=0, **variables):
    """`files` has the source of each module by its name. Returns pytest's output."""
    for name, source in files.items():
        (directory / f"{name}.py").write_text(f"import os, pytest\nfrom tests.seeds import rounds\n{dedent(source)}")
    plugins = ["--disable-plugin-autoload", "-ptests.costs", "-ptests.extra_stage", "-ptests.workers"]
    command = [sys.executable, "-m", "pytest", *plugins, "--basetemp=tmp", "-omarkers=full\nrounds", "-rA", *flags]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("KVORUM_", "PYTEST_"))}
    return run(command, status, cwd=directory, env=inherited | variables | {"PYTHONPATH": str(ROOT)}).stdout
