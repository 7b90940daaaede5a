"""Runs the real etcd to see how it rejects a configuration."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import orjson

from loadtest.harness.launcher import etcd_tool

ERROR_MESSAGES = {"failed to verify flags", "discovery failed"}


def run_etcd(arguments: tuple[str, ...], environ: Mapping[str, str], directory: Path) -> tuple[int, str]:
    """etcd's exit code and error: the first line of a usage error, else the `error` field of the last log line."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    result = subprocess.run(
        [str(etcd_tool("etcd")), *arguments],
        env={**clean, **environ},
        cwd=directory,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=20,
        check=False,
    )
    lines = result.stderr.decode().splitlines()
    if result.returncode == 2:
        return 2, lines[0]
    logged = [orjson.loads(line) for line in lines if line.startswith("{")]
    errors = [line["error"] for line in logged if line["msg"] in ERROR_MESSAGES]
    return result.returncode, errors[-1] if errors else lines[-1] if not logged else logged[-1]["msg"]
