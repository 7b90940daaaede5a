"""Moves a tenant's Go clients between two three-member clusters while movers and members are killed. Needs Go.

The clients use two proxies, one of which sleeps through some moves. A neighbour uses the same keys and user name. The
exit status is 1 if either history is not linearizable, an event is lost or repeated, or a lock is held twice.
"""

import contextlib
import random
import secrets
import subprocess
import sys
import time

from loadtest import options
from loadtest.cutover.clients import running_clients
from loadtest.cutover.scenario import MAX_REPORTED, check_clients
from loadtest.generators.go_load import build
from loadtest.harness.deployment import Deployment, running_deployment, tenant
from loadtest.harness.launcher import Server, server_environment
from loadtest.harness.secure_cluster import PASSWORD

NAMES = ("moving", "neighbour")
FAULTS = ("none", "stale proxy", "mover", "source member", "target member")
TIMEOUT_S = 120


def move(deployment: Deployment, source: int, proxy: Server, fault: str, after_s: float, rng: random.Random) -> None:
    """One move with a fault after this delay. An interrupted move is rerun."""
    arguments, target = ("move", NAMES[0], "--freeze-timeout=10s"), 1 - source
    command = deployment.command(source, *arguments, to=target)
    with subprocess.Popen(command, env=server_environment(), stderr=subprocess.DEVNULL) as mover:
        try:
            time.sleep(after_s)
            if fault == "stale proxy":
                proxy.suspend()
            elif fault == "mover":
                mover.kill()
            elif fault != "none":
                member = rng.choice(deployment.clusters[source if fault == "source member" else target].members)
                member.kill()
                member.start()
            mover.wait(TIMEOUT_S)
        finally:
            mover.kill()
            proxy.resume()
    if mover.returncode:
        print("  rerun:", deployment.run(source, *arguments, to=target), end="", flush=True)


def run(seed: int, rounds: int) -> list[str]:
    """The violations. Raises LoadFailed or RuntimeError."""
    rng = random.Random(seed)
    with contextlib.ExitStack() as stack:
        deployment = stack.enter_context(running_deployment(2, 3))
        deployment.write_file([tenant(name) for name in NAMES])
        proxies = [stack.enter_context(deployment.proxy()) for _ in range(2)]
        loads = []
        for name in NAMES:
            deployment.run(0, "create", name)
            with deployment.client(proxies[0], name) as client:
                client.add_user("root", PASSWORD)
                client.grant_role("root", "root")
                client.enable_auth()
            addresses = [proxy.address for proxy in proxies]
            clients = running_clients(addresses, seed, tls=deployment.tls(name), user="root", password=PASSWORD)
            loads.append(stack.enter_context(clients))
        elapsed_s = 0.0
        for number in range(rounds):
            fault = FAULTS[number % len(FAULTS)]
            with deployment.client(proxies[0], NAMES[0], user="root", password=PASSWORD) as client:
                client.compact(loads[0].advance(50))
            print(f"move {number + 1}, fault: {fault}", flush=True)
            started = time.monotonic()
            move(deployment, number % 2, proxies[1], fault, rng.uniform(0.4, 1) * elapsed_s, rng)
            if fault == "none":
                elapsed_s = time.monotonic() - started
        for load in loads:
            load.advance(50)
        return [fault for load in loads for fault in check_clients(load, 0)]


def main() -> None:
    parser = options.new_parser("moves", __doc__)
    parser.add_argument(
        "--seed", type=options.bounded_int(0, 2**63 - 1), default=secrets.randbits(32), help="default: random"
    )
    options.add_count(parser, "--rounds", 20, "moves")
    args = parser.parse_args()
    build("journal")
    print(f"--seed {args.seed}", flush=True)
    if violations := run(args.seed, args.rounds):
        sys.exit("\n".join([f"{len(violations)} violations:", *violations[:MAX_REPORTED]]))
    print("passed")
