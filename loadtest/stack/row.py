"""Runs one row on a new stack. As a program, it takes its `Plan` as JSON and prints its `Result` as JSON."""

import contextlib
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

from kvorum import Client
from loadtest import options
from loadtest.cutover.check import Record, Row, select
from loadtest.cutover.clients import Clients, running_program
from loadtest.generators.go_load import LoadFailed
from loadtest.harness.launcher import READY_TIMEOUT_S, Kind, use_etcd
from loadtest.harness.secure_cluster import PASSWORD
from loadtest.stack.check import Journals, Loss, Stored, check, longest_pause_s, outstanding
from loadtest.stack.client import event_rows
from loadtest.stack.faults import FAULTS
from loadtest.stack.servers import TENANTS, WITH_PASSWORD, Stack

LEASES = 5
"""Per client, besides those of its locks."""
BEYOND_TTL_S = 2
RECOVERY_S = 10
"""Clients get this long to recover, plus a TTL, in which the lock of a lost session expires."""
POLL_S = 0.2
EMPTY_REVISION = 1


class Plan(NamedTuple):
    fault: str
    ttl_s: int
    one_name: bool
    etcd: str | None
    programs: Mapping[str, Sequence[str]]
    """The clients' commands, by language."""
    directory: str
    logs: str


class Result(NamedTuple):
    call_pause_s: float
    event_pause_s: float
    failed_calls: int
    losses: Mapping[str, int]


@contextlib.contextmanager
def _running_clients(plan: Plan, stack: Stack, tenant: str) -> Iterator[dict[str, Clients]]:
    programs = {f"{tenant}-{language}{n}": program for language, program in plan.programs.items() for n in (1, 2)}
    names, tls = list(programs), stack.deployment.tls(tenant)
    topology = FAULTS[plan.fault].topology
    shared = {"prefix": f"{tenant}/"}
    if stack.kind is Kind.KVORUM and tenant == WITH_PASSWORD:
        shared |= {"user": tenant, "password": PASSWORD}
    with contextlib.ExitStack() as resources:
        clients = {}
        # A client's rival has the other language and starts at the other proxy.
        for name, rival, route in zip(names, reversed(names), cycle(topology.routes)):
            flags = {**shared, "endpoints": stack.endpoints(route), "ttl": plan.ttl_s, "name": name, "rival": rival}
            # etcd's proxy would pin them to itself.
            if topology.has_auto_sync and stack.kind is Kind.KVORUM and name.startswith(f"{tenant}-go"):
                flags["auto-sync"] = "1s"
            journal = Path(plan.logs, f"{name}.jsonl")
            clients[name] = resources.enter_context(running_program(programs[name], journal, tls, flags))
        yield clients


@contextlib.contextmanager
def _running_crowds(plan: Plan, stack: Stack) -> Iterator[list[Clients]]:
    """Connects the topology's further clients. Without Go there are none."""
    crowds = FAULTS[plan.fault].topology.crowds if "go" in plan.programs else {}
    tenant = TENANTS[0]
    with contextlib.ExitStack() as resources:
        running = []
        for index, (route, count) in enumerate(crowds.items()):
            name = f"crowd{index}"
            flags = {"endpoints": stack.endpoints(route), "prefix": f"{tenant}/", "name": name, "ttl": plan.ttl_s}
            journal = Path(plan.logs, f"{name}.jsonl")
            program = running_program(plan.programs["go"], journal, stack.deployment.tls(tenant), flags)
            crowd = resources.enter_context(program)
            crowd.command("crowd", count)
            running.append(crowd)
        yield running


def _wait(clients: Mapping[str, Clients], is_done: Callable[[Sequence[Record]], object], timeout_s: float) -> list[str]:
    """Waits for a condition of every client's journal. Returns the clients that did not meet it in time."""
    deadline, waiting = time.monotonic() + timeout_s, list(clients)
    while (
        waiting := [name for name in waiting if not is_done(clients[name].records())]
    ) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return waiting


def _await_records(clients: Mapping[str, Clients], kind: str, count: int = 1) -> None:
    if late := _wait(clients, lambda journal: len(select(journal, kind)) >= count, READY_TIMEOUT_S):
        raise LoadFailed(f"before the fault, the journals of {', '.join(late)} lack the record `{kind}`")


def _read_stored(db: Client, prefix: str) -> Stored:
    at_s, history = time.monotonic(), list[Row]()
    last = max(item.mod_revision for item in db.scan(prefix=prefix))
    with db.watch(prefix=prefix, after=EMPTY_REVISION) as changes:
        for change in changes:
            history += event_rows(change)
            if change.revision >= last:
                break
    return Stored(at_s, history, db.leases())


def _find_losses(stack: Stack, tenant: str, clients: Mapping[str, Clients], repaired_s: float) -> list[str]:
    with stack.direct_client(tenant) as db:
        stored = _read_stored(db, f"{tenant}/")
    last = stored.history[-1].revision
    # Clients that have not recovered have had their time already.
    _wait(clients, lambda each: outstanding(each, repaired_s, last) == outstanding(each, repaired_s), RECOVERY_S)
    findings = list(check({name: client.records() for name, client in clients.items()}, stored, repaired_s))
    for loss, detail in findings:
        _log(f"{loss.value}: {detail}")
    return [loss.value for loss, _ in findings]


def _log(text: str) -> None:
    """Has the clock of the servers' logs and that of the journals."""
    print(time.strftime("%T"), f"{time.monotonic():.2f}", text, file=sys.stderr)


def _summarize(journals: Journals, start_s: float, end_s: float, losses: Sequence[str]) -> Result:
    call_pause_s = event_pause_s = 0.0
    errors: Counter[str] = Counter()
    for name, journal in journals.items():
        put, get, event = (longest_pause_s(journal, kind, start_s, end_s) for kind in ("acknowledged", "got", "events"))
        _log(f"pauses of {name}: writes {put:.1f} s, reads {get:.1f} s, events {event:.1f} s")
        call_pause_s, event_pause_s = max(call_pause_s, put, get), max(event_pause_s, event)
        errors.update(
            f"{each['call']}: {each['error']}" for each in select(journal, "failed") if each["at_s"] > start_s
        )
    for error, count in errors.most_common():
        _log(f"{count} failed: {error}")
    return Result(call_pause_s, event_pause_s, errors.total(), Counter(losses))


def run(plan: Plan) -> Result:
    if plan.etcd:
        use_etcd(plan.etcd)
    fault = FAULTS[plan.fault]
    _log("starting the servers")
    kind = Kind.ETCD if plan.etcd else Kind.KVORUM
    stack = Stack(kind, Path(plan.directory), Path(plan.logs), fault.topology.proxy_flags, one_name=plan.one_name)
    with contextlib.ExitStack() as resources:
        tenants = {tenant: resources.enter_context(_running_clients(plan, stack, tenant)) for tenant in TENANTS}
        clients = {name: client for group in tenants.values() for name, client in group.items()}
        stack.start()
        _log("starting the clients")
        crowds = resources.enter_context(_running_crowds(plan, stack))
        # They connect in turn, so the gateway gives each proxy one client of each tenant and language.
        for client in clients.values():
            client.command("connect", EMPTY_REVISION)
        _await_records(clients, "locked")
        for client in clients.values():
            client.command("run", LEASES)
        _await_records(clients, "acknowledged")
        victim, share = stack.choose_victim(fault.victim)
        _await_records(clients, "granted", LEASES)

        _log(f"{plan.fault}: {victim.name} at {victim.host.ip}, which has {share:.0%} of its tier's traffic")
        start_s = time.monotonic()
        fault.inject(stack, victim, plan.ttl_s + BEYOND_TTL_S)
        repaired_s = time.monotonic()
        _log("repaired")
        _wait(clients, lambda journal: not outstanding(journal, repaired_s), plan.ttl_s + RECOVERY_S)
        broken = stack.broken_servers(victim)
        end_s = time.monotonic()
        for reason in broken:
            _log(reason)
        losses = [loss for tenant, group in tenants.items() for loss in _find_losses(stack, tenant, group, repaired_s)]
        losses += [Loss.LEASE_LOST.value for crowd in crowds for _ in select(crowd.records(), "lease lost")]
        losses += ["servers not recovered"] * len(broken)
        return _summarize({name: client.records() for name, client in clients.items()}, start_s, end_s, losses)


if __name__ == "__main__":
    options.run_program(lambda: print(json.dumps(run(Plan(*json.loads(sys.argv[1]))))))
