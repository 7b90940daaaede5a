"""The rows of `make stack`: each kind of fault, for each component that it applies to."""

import os
import signal
import time
from collections.abc import Callable
from typing import NamedTuple

from loadtest.harness.launcher import Server
from loadtest.stack.servers import Stack
from loadtest.stack.topology import BOTH_PROXIES, CROWDED_GATEWAY, GATEWAY, PROXY_PER_SITE, Topology

ROLLING_GAP_S = 1.0
"""The time from one server's readiness to the next one's SIGTERM."""

DRAIN_TIMEOUT_S = 130

OUTAGE_S = 35
"""With the 20 s between the renewals of a 60 s lease, that leaves clients 5 s to return."""

Inject = Callable[[Stack, Server, float], None]
"""Applies a fault to a server and repairs it. A lasting fault is kept for that many seconds."""


class Fault(NamedTuple):
    victim: str
    """`leader`, `follower`, or a server's name."""
    inject: Inject
    min_ttl_s: int = 0
    """For a fault that shorter leases cannot outlast."""
    topology: Topology = GATEWAY


def _control(_stack: Stack, _victim: Server, duration_s: float) -> None:
    time.sleep(duration_s)


def _restart(_stack: Stack, victim: Server, _duration_s: float) -> None:
    victim.restart()


def _roll(stack: Stack, victim: Server, _duration_s: float) -> None:
    victim.restart()
    for server in stack.tier_of(victim):
        if server is not victim:
            time.sleep(ROLLING_GAP_S)
            server.restart()


def _drain(_stack: Stack, victim: Server, _duration_s: float) -> None:
    os.kill(victim.pid, signal.SIGTERM)
    victim.wait_exited(DRAIN_TIMEOUT_S)
    victim.start()


def _drain_each(stack: Stack, victim: Server, duration_s: float) -> None:
    for server in stack.tier_of(victim):
        _drain(stack, server, duration_s)


def _kill(_stack: Stack, victim: Server, duration_s: float) -> None:
    victim.kill()
    time.sleep(duration_s)
    victim.start()


def _hang(_stack: Stack, victim: Server, duration_s: float) -> None:
    victim.suspend()
    time.sleep(duration_s)
    victim.resume()


def _hang_members(stack: Stack, _victim: Server, _duration_s: float) -> None:
    for member in stack.members:
        member.suspend()
    time.sleep(OUTAGE_S)
    for member in stack.members:
        member.resume()


def _cut(stack: Stack, victim: Server, duration_s: float) -> None:
    with stack.network.partition(victim.host, stack.network.hosts):
        time.sleep(duration_s)


def _cut_from_members(stack: Stack, victim: Server, duration_s: float) -> None:
    with stack.network.partition(victim.host, [member.host for member in stack.members]):
        time.sleep(duration_s)


_LASTING = {"kill-{}": _kill, "hang-{}": _hang, "cut-{}": _cut, "cut-{}-from-members": _cut_from_members}

FAULTS = {
    "control": Fault("gateway", _control),
    **{
        f"restart-{victim}": Fault(victim, _restart) for victim in ("gateway", "proxy1", "proxy2", "leader", "follower")
    },
    "roll-proxies": Fault("proxy1", _roll),
    "drain-behind-gateway": Fault("proxy1", _drain_each, topology=CROWDED_GATEWAY),
    "drain-site-proxy": Fault("proxy1", _drain, topology=PROXY_PER_SITE),
    "drain-listed-proxies": Fault("proxy1", _drain_each, topology=BOTH_PROXIES),
    "roll-members": Fault("leader", _roll),
    **{
        name.format(component): Fault(victim, inject)
        for component, victim in (("proxy", "proxy1"), ("leader", "leader"), ("follower", "follower"))
        for name, inject in _LASTING.items()
    },
    "hang-members": Fault("leader", _hang_members, min_ttl_s=60),
}
