"""The fleet cases: thousands of Go agents with mTLS, connected to a proxy or to the member."""

import sys
from typing import NamedTuple

from loadtest.fleet.run import Fleet, run_fleet
from loadtest.harness.launcher import Kind
from loadtest.suite.loads import Measured
from loadtest.suite.report import format_step

QUICK_FLEET = Fleet(agents=50, ttl_s=5, write_interval_s=0.05, idle_s=0.5, steady_writes=4, burst_writes=10)


class FleetBench(NamedTuple):
    """Each round starts new servers. An idle fleet uses CPU too, so kvorum's run ends before etcd's begins."""

    fleet: Fleet

    def measure_both(self, case: str) -> dict[Kind, Measured]:
        """One round, printed step by step. Raises LoadFailed."""
        fleet = self.fleet._replace(proxies=int(case == "fleet-proxy"))
        return {kind: _measure(kind, fleet) for kind in Kind}


def _measure(kind: Kind, fleet: Fleet) -> Measured:
    results: Measured = {}
    for step, measured in run_fleet(kind, fleet):
        print(f"  {kind.name.lower():6}", format_step(step, measured), file=sys.stderr)
        results |= {f"{step} {name}": value for name, value in measured.items()}
    return results
