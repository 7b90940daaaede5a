"""Runs kvorumctl and the reference's tool of the same commands, each at a server of its own."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

from loadtest.harness.launcher import Port, Server, etcd_tool
from tests.clients import etcdctl
from tests.clients.etcdctl import TIMEOUT_S, Said, environment

OURS = [sys.executable, "-m", "kvorum.ctl.command"]
THEIRS = [str(etcd_tool("etcdctl"))]

_HELD = (Port(), Port())
NOWHERE, NOWHERE_ELSE = (f"127.0.0.1:{port.number}" for port in _HELD)
"""Where nobody listens, as long as these tests run: members that are added are called there."""


def run(
    program: list[str], server: Server, line: str, stdin: str = "", variables: dict[str, str] | None = None
) -> Said:
    """Runs a command line to its end. `LEASE` and the like are replaced before."""
    endpoints = [] if "--endpoints" in line else [f"--endpoints={server.address}"]
    done = subprocess.run(
        [*program, *endpoints, *shlex.split(line)],
        input=stdin.encode("utf-8", "surrogateescape"),
        capture_output=True,
        timeout=TIMEOUT_S,
        env={**environment(), **(variables or {})},
        cwd=Path(__file__).parents[3],
        check=False,
    )
    out, errors = (text.decode("utf-8", "surrogateescape") for text in (done.stdout, done.stderr))
    lines = [error for error in errors.splitlines() if error.startswith("Error:")]
    return Said(done.returncode, out, lines[-1] if lines else errors.strip().split("\n")[-1])


def plain(text: str, server: Server) -> str:
    """The output without what belongs to one server or moment. Version 3.5 draws its tables with other lines."""
    text = text.translate(str.maketrans("│┌┬┐├┼┤└┴┘─", "|+++++++++-"))
    return re.sub(r"[-+]{3,}", "---", etcdctl.comparable(text, server))


LATER = (
    (r'("[Hh]ash"\s?: ?|CLIENT(?:,| \|) )\d{5,10}', r"\1#"),  # it covers the numbers of leases
    (r"(?i)(\"ttl\"\s?:\s?)(?:9\d|100)", r"\1#"),  # what is left of 100 seconds
    (r'"Revision" : 0\n', ""),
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
"""What 3.7 prints otherwise than the reference, which is of version 3.5: see test_output.py for that."""


def comparable(said: Said, server: Server) -> tuple[int, list[str], str]:
    """(exit code, lines, error). Lists of members are in the order of their numbers, which are drawn."""
    out, error = (plain(text, server) for text in (said.out, said.error))
    out = "" if "USAGE:" in out or "Usage:" in out else out  # 3.5 has its help on standard output, ours has other words
    error = error.replace("kvorumctl", "etcdctl")
    for pattern, into in LATER:
        out, error = re.sub(pattern, into, out), re.sub(pattern, into, error)
    out = re.sub("(?<=INITIAL_CLUSTER=)(.*)", lambda found: str(sorted(found[0].strip('"').split(","))), out)
    lines = re.split(r"\n|(?<=\}),|(?<=\[)", re.sub(" +", " ", out))
    members = any(word in out for word in ("unstarted", "isLearner", "peerURLs", '"PeerURL"'))
    return said.status, sorted(line.rstrip("]}") for line in lines) if members else lines, error if said.status else ""
