"""Runs a locust scenario on a temporary cluster, as `make loadtest` does.

Starts a cluster and, depending on --target, a proxy or a gateway, runs locust, and stops everything. Unknown options,
including the scenario's, are passed to locust. The exit status is locust's: 1 if a call failed, or if an event was lost
or out of order.
"""

import argparse
import contextlib
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

from kvorum.base.cli.client_variables import PREFIXES
from kvorum.base.durations import parse_duration_ns
from loadtest import options
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import running_gateway, running_proxy
from loadtest.harness.replicas import tool_path

ROOT = Path(__file__).resolve().parent.parent
SCENARIOS = Path(__file__).with_name("scenarios")
TARGETS = ("member", "proxy", "gateway", "gateway+proxy")
"""The components that clients can connect to; the last is a gateway in front of a proxy."""
INTERRUPT_TIMEOUT_S = 60.0
"""The time that locust has to exit after Ctrl-C."""
NOISY_NEIGHBOUR = "noisy_neighbour"
TENANT_MOVE = "tenant_move"


def scenario_names() -> list[str]:
    return sorted(path.stem for path in SCENARIOS.glob("*.py") if path.stem != "__init__")


def _seconds(text: str) -> int:
    try:
        seconds = parse_duration_ns(text) // 1_000_000_000
    except ValueError:
        seconds = 0
    if seconds < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration of at least 1s, such as 30s or 1h30m")
    return seconds


def _parser() -> argparse.ArgumentParser:
    parser = options.new_parser("scenario", __doc__)
    parser.add_argument("scenario", choices=scenario_names())
    options.add_count(parser, "--users", 20, "concurrent users")
    parser.add_argument("--duration", type=_seconds, default="10s", help="run time, such as 30s or 5m (default 10s)")
    parser.add_argument("--target", choices=TARGETS, default="member", help="component that the users connect to")
    options.add_count(parser, "--members", 1, "cluster size")
    options.add_kind(parser)
    parser.add_argument("--tenants", type=options.bounded_int(1), default=4, help=f"quiet tenants in {NOISY_NEIGHBOUR}")
    parser.add_argument("--noisy-limit", type=float, default=100.0, help="noisy tenant's rate limit, in calls/s")
    parser.add_argument("--web", action="store_true", help="serve locust's web UI until Ctrl-C instead of running")
    parser.add_argument("--results", type=Path, default=Path("loadtest-results"), help="folder for locust's reports")
    return parser


def namespaces_file(tenants: int, noisy_limit: float) -> str:
    """The tenants of `noisy_neighbour`, identified by server name; the noisy one has a rate limit."""
    lines = ["tenants:"]
    for name in [*(f"tenant-{number}" for number in range(tenants)), "noisy"]:
        lines += [f"  - name: {name}", f"    namespace: {name}/", f"    authorities: [{name}.loadtest]"]
    lines.append(f"    limits: {{requests_per_second: {noisy_limit:g}}}")
    return "\n".join(lines) + "\n"


def tenants_by_name(args: argparse.Namespace) -> bool:
    """Whether a kvorum proxy identifies the tenants; otherwise they use different key prefixes."""
    return bool(args.scenario == NOISY_NEIGHBOUR and "proxy" in args.target and args.kind is Kind.KVORUM)


def locust_command(host: str, args: argparse.Namespace, stem: Path) -> list[str]:
    command = [sys.executable, "-m", "locust", "-f", str(SCENARIOS / f"{args.scenario}.py"), "--host", host]
    command += ["--users", str(args.users), "--spawn-rate", str(min(args.users, 100))]
    command.append("--fail-on-retry")  # nothing disturbs a temporary cluster
    if not args.web:
        command += ["--headless", "--only-summary", "--run-time", f"{args.duration}s"]
        command += ["--html", f"{stem}.html", "--figures", f"{stem}.json"]
    if args.scenario in (NOISY_NEIGHBOUR, TENANT_MOVE):
        command.append("--min-rate=0")  # their users are meant to pause or to be throttled
    if args.scenario == NOISY_NEIGHBOUR:
        command += ["--tenants", str(args.tenants)]
        command += ["--tenancy", "authority" if tenants_by_name(args) else "prefix"]
    return command


def environment() -> dict[str, str]:
    """Without `kvorumctl`'s variables, whose TLS settings and credentials are for another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith(PREFIXES)}


def prepare_move(east: Sequence[str], west: Sequence[str], path: Path) -> list[str]:
    """Creates the keyspace and the namespaces file of `tenant_move`, and returns the scenario's options."""

    def command(endpoints: Sequence[str], *arguments: str) -> list[str]:
        return [tool_path("kvorumctl"), f"--endpoints={','.join(endpoints)}", "keyspace", *arguments]

    subprocess.run(command(east, "create", "load"), check=True, env=environment())
    clusters = [{"name": "east", "endpoints": east}, {"name": "west", "endpoints": west}]
    path.write_text(
        json.dumps({"clusters": clusters, "tenants": [{"name": "load", "keyspace": "load", "default": True}]})
    )
    return [
        f"--{name}-command="
        + shlex.join(command(source, "move", "load", "--freeze-timeout=30s", f"--to={','.join(target)}"))
        for name, source, target in (("move", east, west), ("return", west, east))
    ]


def run(args: argparse.Namespace, locust_args: Sequence[str]) -> int:
    """Starts the servers, runs locust with the extra options, stops the servers, and returns locust's exit status."""
    if args.scenario == TENANT_MOVE and ("proxy" not in args.target or args.kind is not Kind.KVORUM):
        sys.exit(f"{TENANT_MOVE} needs kvorum's proxy: pass --target=proxy, or TARGET=proxy to make")
    stem = args.results.resolve() / f"{args.scenario}-{args.target}-{datetime.now():%Y%m%d-%H%M%S}"
    stem.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(args.kind, args.members))
        addresses = cluster.addresses
        if "proxy" in args.target:
            flags = {}
            path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "namespaces.yaml")
            if args.scenario == TENANT_MOVE:
                second = stack.enter_context(running_cluster(args.kind, args.members))
                locust_args = [*prepare_move(addresses, second.addresses, path), *locust_args]
                flags["namespaces-file"] = str(path)
            elif tenants_by_name(args):
                path.write_text(namespaces_file(args.tenants, args.noisy_limit))
                flags["namespaces-file"] = str(path)
            addresses = [stack.enter_context(running_proxy(args.kind, addresses, flags)).address]
        if "gateway" in args.target:
            addresses = [stack.enter_context(running_gateway(args.kind, addresses)).address]
        command = locust_command(",".join(addresses), args, stem)
        with subprocess.Popen([*command, *locust_args], cwd=ROOT, env=environment()) as locust:
            try:
                status = locust.wait()
            except KeyboardInterrupt:  # locust got the signal too
                status = locust.wait(INTERRUPT_TIMEOUT_S)
    if not args.web:
        print(f"\n{args.scenario} through {args.target}: {'passed' if status == 0 else 'FAILED'}")
        files = {"report": stem.with_name(f"{stem.name}.html"), "figures": stem.with_name(f"{stem.name}.json")}
        written = [f"{label}: {path}" for label, path in files.items() if path.exists()]
        print(", ".join(written) or "locust wrote no report")
    return status


def main() -> int:
    return run(*_parser().parse_known_args())
