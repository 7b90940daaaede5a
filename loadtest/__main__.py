"""Runs a benchmark or load test on temporary servers. `python -m loadtest NAME --help` describes its options."""

import difflib
import importlib
import sys

COMMANDS = {
    "backup": ("backup.bench", "Measure the continuous backup's delay, export time and memory, and the members' CPU"),
    "bench": ("bench", "Compare kvorum with etcd, side by side (the production load needs Go)"),
    "ceilings": ("standalone.ceilings", "Find the process whose CPU limits the throughput of each load (needs Go)"),
    "clients": ("suite.client_bench", "Compare kvorum's Python client with other Python etcd clients"),
    "cutover": ("cutover.scenario", "Check that Go clients lose nothing in a cutover to a replica (needs Go)"),
    "fleet": ("fleet.__main__", "Measure thousands of agents that join, watch and reconnect (needs Go)"),
    "keyspaces": ("keyspaces.bench", "Measure the cost of keyspaces through a proxy"),
    "large-store": ("standalone.large_store", "Measure lists, compaction and disk use in a large store (needs Go)"),
    "moves": ("keyspaces.moves", "Check keyspace moves between clusters, with kills and a stale proxy (needs Go)"),
    "neighbours": ("neighbours.bench", "Measure a quiet tenant's latency beside each kind of noisy tenant"),
    "overload": ("overload.__main__", "Check that limits hold under heavy loads and spare ordinary ones (needs Go)"),
    "proxy-hang": ("proxy_hang", "Check that a proxy delivers the events of a million watches"),
    "replication": ("cutover.bench", "Measure replication's catch-up rate, lag and cutover pause (needs Go)"),
    "restarts": ("standalone.rolling_restart", "Check that rolling restarts lose no put, watch or lease"),
    "rollout": ("fleet.rollout", "Measure the time of a rollout to reporting agents, and an idle renderer"),
    "scenario": ("run_scenario", "Run a locust scenario against a member, a proxy or a gateway"),
    "soak": ("standalone.soak", "Check that memory, disk use and p99 stay flat for 30 minutes of load (needs Go)"),
    "speed": ("speed.bench", "Measure a release's archive beside etcd, and write the manual's figures (needs Go)"),
    "stack": ("stack.__main__", "Measure pauses and losses in every single fault of gateway, proxies and members"),
    "standby": ("keyspaces.standby", "Check one replicator and one cutover for 1,000 keyspaces under load"),
    "value-sizes": ("standalone.value_sizes", "Compare the CPU of lists and watches with etcd's by size (needs Go)"),
}
"""Each subcommand's module, whose `main()` parses `sys.argv`, and its summary."""

SUSPEND_SERVERS = ("moves", "overload", "stack")
"""A supervisor may take their faults for a hang. Every other subcommand fails if a server's process restarts."""


def main() -> None:
    name = sys.argv.pop(1) if sys.argv[1:] else "--help"
    if name in ("-h", "--help"):
        print(f"usage: python -m loadtest NAME [args]\n\n{__doc__}\n")
        for command, (_, summary) in COMMANDS.items():
            print(f"  {command:16}{summary}")
    elif name in COMMANDS:
        # `make help` prints the list before the dependencies are installed.
        from loadtest.harness.launcher import Server
        from loadtest.options import run_program

        Server.forbids_crashes = name not in SUSPEND_SERVERS
        try:
            run_program(importlib.import_module(f"loadtest.{COMMANDS[name][0]}").main)
        finally:
            Server.forbids_crashes = False
    else:
        hint = "".join(f"Did you mean {match!r}? " for match in difflib.get_close_matches(name, COMMANDS, n=1))
        print(f"Unknown subcommand {name!r}. {hint}`python -m loadtest` lists all subcommands.", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
