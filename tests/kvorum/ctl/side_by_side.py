"""Runs kvorumctl and etcdctl, each against its own server, and normalises their output for comparison."""

import atexit
import re
import shlex
import subprocess
import sys
from pathlib import Path

from loadtest.harness.launcher import Port, Server, etcd_tool
from tests.clients import etcdctl
from tests.clients.etcdctl import DIAL_TIMEOUT, CommandResult, environment
from tests.waiting import DEADLINE_S

KVORUMCTL = [sys.executable, "-m", "kvorum.ctl.command"]
ETCDCTL = [str(etcd_tool("etcdctl"))]

_RESERVED_PORTS = (Port(), Port())
UNUSED_ADDRESS, OTHER_UNUSED_ADDRESS = (f"127.0.0.1:{port.number}" for port in _RESERVED_PORTS)
"""Reserved addresses where nothing listens, used as the peer URLs of added members."""

for _port in _RESERVED_PORTS:
    atexit.register(_port.release)


def run(
    program: list[str], server: Server, line: str, stdin: str = "", variables: dict[str, str] | None = None
) -> CommandResult:
    """Runs a command line to completion. Placeholders such as `LEASE` must already be replaced."""
    endpoints = [] if "--endpoints" in line else [f"--endpoints={server.address}", DIAL_TIMEOUT]
    result = subprocess.run(
        [*program, *endpoints, *shlex.split(line)],
        input=stdin.encode("utf-8", "surrogateescape"),
        capture_output=True,
        timeout=DEADLINE_S,
        env={**environment(), **(variables or {})},
        cwd=Path(__file__).parents[3],
        check=False,
    )
    out, errors = (text.decode("utf-8", "surrogateescape") for text in (result.stdout, result.stderr))
    lines = [error for error in errors.splitlines() if error.startswith("Error:")]
    return CommandResult(result.returncode, out, lines[-1] if lines else errors.strip().split("\n")[-1])


def normalise(text: str, server: Server) -> str:
    """Removes server- and time-specific values from the output. etcdctl 3.5 draws its tables with other characters."""
    text = text.translate(str.maketrans("│┌┬┐├┼┤└┴┘─", "|+++++++++-"))
    return re.sub(r"[-+]{3,}", "---", etcdctl.normalize(text, server))


VERSION_DIFFERENCES = (
    (r'("[Hh]ash"\s?: ?|CLIENT(?:,| \|) )\d{5,10}', r"\1#"),  # the hash covers lease ids
    (r"(?i)(\"ttl\"\s?:\s?)(?:9\d|100)", r"\1#"),  # the remainder of a 100 s TTL
    (r'"Revision" : 0\n', ""),
    (r'("RaftIndex" : #\n)"RaftTerm" : #\n', r"\1"),
    (',"CancelReason":""', ""),
    ("clientURLS", "clientURLs"),
    ("added as learner to", "added to"),
    (r"(defragmenting etcd member\[.*\])\. took #s", r"\1"),
    (r'("HashRevision" : 0|"DowngradeEnabled" : false)\n', ""),
    (r'"(StorageVersion|DBSizeInUse|DBSizeQuota|DowngradeTargetVersion)" : .*\n', ""),
    (r"(?m)^(CLIENT, #), 0$", r"\1"),
    (r" \| HASH REVISION|(?<=#) \| 0(?= \|\n)", ""),
    (r' \(strconv.ParseInt: parsing "x": invalid syntax\)$', ""),
)
"""Patterns for the output that differs between etcdctl 3.7 and 3.5; test_output.py covers it."""


def comparable(result: CommandResult, server: Server) -> tuple[int, list[str], str]:
    """Returns (exit code, lines, error). Member lists are sorted, because member ids are random."""
    out, error = (normalise(text, server) for text in (result.out, result.error))
    out = "" if "USAGE:" in out or "Usage:" in out else out  # 3.5 prints help to stdout, with different text
    error = error.replace("kvorumctl", "etcdctl")
    for pattern, replacement in VERSION_DIFFERENCES:
        out, error = re.sub(pattern, replacement, out), re.sub(pattern, replacement, error)
    out = re.sub("(?<=INITIAL_CLUSTER=)(.*)", lambda found: str(sorted(found[0].strip('"').split(","))), out)
    lines = re.split(r"\n|(?<=\}),|(?<=\[)", re.sub(" +", " ", out))
    is_member_list = any(word in out for word in ("unstarted", "isLearner", "peerURLs", '"PeerURL"'))
    return (
        result.status,
        sorted(line.rstrip("]}") for line in lines) if is_member_list else lines,
        error if result.status else "",
    )
