"""Applies every single fault to three members, two proxies and a gateway, under Go and Python clients.

Each row gets a new stack in network namespaces, with mTLS, authentication and two tenants. The output is a Markdown
table of pauses and losses. The exit status is 1 if a row has a loss or could not run.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from loadtest import options
from loadtest.generators.go_load import LoadFailed, build, has_go
from loadtest.harness.launcher import etcd_tool, server_environment
from loadtest.harness.network import ISOLATE, unavailable_reason
from loadtest.stack.faults import FAULTS
from loadtest.stack.row import Plan, Result

ROW_TIMEOUT_S = 240
HEADER = "| fault | calls pause (s) | events pause (s) | failed calls | losses |\n|---|---|---|---|---|"


def run_row(fault: str, args: argparse.Namespace, programs: Mapping[str, Sequence[str]]) -> Result:
    """Raises LoadFailed."""
    with tempfile.TemporaryDirectory(prefix="kvorum-stack-") as directory:
        logs = args.logs.absolute() / fault if args.logs else Path(directory)
        logs.mkdir(parents=True, exist_ok=True)
        etcd = str(etcd_tool("etcd")) if args.etcd else None
        ttl_s = max(args.ttl, FAULTS[fault].min_ttl_s)
        plan = Plan(fault, ttl_s, args.one_name, etcd, programs, directory, str(logs))
        command = [*ISOLATE, sys.executable, "-m", "loadtest.stack.row", json.dumps(plan)]
        # Killed servers leave temporary files, and no HTTP proxy is reachable from the namespaces.
        environment = {
            name: value for name, value in server_environment().items() if not name.lower().endswith("_proxy")
        }
        environment["TMPDIR"] = directory
        with (logs / "row.log").open("w+") as log:
            try:
                output = subprocess.check_output(
                    command, env=environment, stderr=log, timeout=ROW_TIMEOUT_S + 3 * ttl_s
                )
            except subprocess.SubprocessError as error:
                log.seek(0)
                outcome = "timed out" if isinstance(error, subprocess.TimeoutExpired) else "failed"
                raise LoadFailed(f"{fault} {outcome}:\n{log.read()}") from None
    return Result(*json.loads(output))


def table_row(fault: str, result: Result) -> str:
    losses = ", ".join(f"{loss}: {count}" for loss, count in sorted(result.losses.items())) or "none"
    return f"| `{fault}` | {result.call_pause_s:.1f} | {result.event_pause_s:.1f} | {result.failed_calls} | {losses} |"


def run_rows(arguments: Sequence[str] | None = None) -> int:
    parser = options.new_parser("stack", __doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"default: all of {', '.join(FAULTS)}")
    options.add_etcd(parser, "run this etcd's members, gRPC proxy and gateway instead of kvorum's")
    options.add_count(parser, "--ttl", 10, "TTL of all leases in seconds", 2)
    parser.add_argument(
        "--one-name", action="store_true", help="give the proxies one endpoint name with all members' addresses"
    )
    parser.add_argument("--logs", type=Path, metavar="FOLDER", help="keep logs and journals in FOLDER/ROW")
    args = parser.parse_intermixed_args(arguments)
    if unknown := [row for row in args.rows if row not in FAULTS]:
        parser.error(f"unknown row {unknown[0]}; choose from {', '.join(FAULTS)}")
    if reason := unavailable_reason():
        raise LoadFailed(reason)
    programs = {"go": [str(build("journal"))]} if has_go() else {}
    programs["python"] = [sys.executable, "-m", "loadtest.stack.client"]
    languages = "Go and Python clients" if has_go() else "Python clients only (`go` is not on PATH)"
    print(f"{args.etcd or 'kvorum'}, {languages}, leases of {args.ttl} s\n\n{HEADER}", flush=True)
    has_failed = False
    for fault in args.rows or FAULTS:
        try:
            result = run_row(fault, args, programs)
        except LoadFailed as failure:
            print(f"| `{fault}` | | | | no result |", flush=True)
            print(failure, file=sys.stderr)
            has_failed = True
        else:
            print(table_row(fault, result), flush=True)
            has_failed |= bool(result.losses)
    return int(has_failed)


def main() -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The running row must be cleaned up.
    return run_rows()


if __name__ == "__main__":
    options.run_program(main)
