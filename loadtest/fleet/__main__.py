"""Runs a fleet of Go agents with mTLS against temporary servers, and prints the cost of each step.

`make bench ARGS='--case fleet'` compares the default fleet with etcd's. The exit status is 1 if an agent misses an
event, gets one twice, loses its lease or can change another's, or if a proxy or gateway fails over from a server that
is only busy.
"""

import sys

from kvorum.base.runtime.fd_limits import raise_fd_limit
from loadtest import options
from loadtest.fleet.run import Fleet, run_fleet
from loadtest.harness.launcher import Kind
from loadtest.suite.report import format_step


def parse_arguments() -> tuple[Kind, Fleet]:
    parser = options.new_parser("fleet", __doc__)
    for flag, field, lowest, text in (
        ("agents", "agents", 1, "number of agents"),
        ("proxies", "proxies", 0, "number of proxies; with 0, agents connect to the member"),
        ("workers", "workers", 1, "workers of each proxy"),
        ("keys", "keys", 1, "objects of 1,000 bytes that each agent lists"),
        ("ttl", "ttl_s", 1, "TTL of each agent's lease, in seconds"),
        ("join-rate", "join_rate", 0, "agents that join per second; with 0, all at once"),
        ("idle", "idle_s", 0, "seconds of the idle step"),
        ("steady-writes", "steady_writes", 1, "writes of the steady step"),
        ("burst-writes", "burst_writes", 1, "writes of the burst"),
    ):
        default = Fleet._field_defaults[field]
        parser.add_argument(
            f"--{flag}",
            dest=field,
            metavar="N",
            type=options.bounded_int(lowest),
            default=default,
            help=f"{text} ({default})",
        )
    parser.add_argument(
        "--write-interval", dest="write_interval_s", metavar="S", type=float, default=0.5, help="between writes (0.5)"
    )
    variant = parser.add_mutually_exclusive_group()
    variant.add_argument("--passwords", action="store_true", help="agents log in with a password")
    variant.add_argument("--certificates", action="store_true", help="each agent is the user of its own certificate")
    variant.add_argument("--keyspace", action="store_true", help="agents are a tenant with a keyspace")
    parser.add_argument("--failover", action="store_true", help="three members; the leader is killed in every step")
    parser.add_argument("--gateway", action="store_true", help="three members; agents connect through a gateway")
    options.add_etcd(parser, "measure this etcd and its proxy instead")
    values = vars(parser.parse_args())
    etcd, fleet = values.pop("etcd"), Fleet(**values)
    if not 0.001 <= fleet.write_interval_s <= 3600:
        parser.error("--write-interval must be between 0.001 and 3600")
    if not fleet.proxies and (fleet.keyspace or fleet.failover or fleet.workers > 1):
        parser.error("--keyspace, --failover and --workers need a proxy")
    if not etcd:
        return Kind.KVORUM, fleet
    if fleet.keyspace or fleet.certificates or fleet.workers > 1:
        parser.error("etcd has no keyspaces, user patterns or proxy workers")
    return Kind.ETCD, fleet


def main() -> None:
    kind, fleet = parse_arguments()
    raise_fd_limit()
    lost_leases = failovers = 0.0
    for step, measured in run_fleet(kind, fleet):
        print(format_step(step, measured), flush=True)
        lost_leases = max(lost_leases, measured["lost_leases"])
        failovers += measured.get("failovers", 0)
    if lost_leases:
        sys.exit(f"{lost_leases:.0f} agents lost their leases")
    if failovers and not fleet.failover:
        sys.exit(f"{failovers:.0f} failovers without a fault")


if __name__ == "__main__":
    options.run_program(main)
