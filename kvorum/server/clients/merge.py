"""Merges the lists of clients that members return, for `kvorumctl` and the console. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from math import inf
from typing import Any, Final

from kvorum.base.escapes import escape
from kvorum.pb.clients_pb2 import ClientInfo, ClientList, ClientQuery, ServerProcess

MAX_STATUS_BYTES: Final = 1024
MAX_NAMED_CLIENTS: Final = 3
MAX_LIMIT: Final = 1000
MAX_TEXT_BYTES: Final = 256

QUERY_TIMEOUT_S: Final = 4.0
"""A member responds within this time, with the processes that have."""

UNRESPONSIVE_S: Final = 4.0
"""A worker reports every second, and needs a few to fail over to another member."""

FORGET_S: Final = 600.0
"""A worker that no longer reports is listed as unreachable for this long."""

ORDERS: Final = tuple(name.lower() for name in ClientQuery.Order.DESCRIPTOR.values_by_name)

SAMPLES: Final = ("expired", "expiring", "untrusted", "outgoing_ca")
"""The fields of a ServerProcess that name clients."""

HEALTHY: Final = "healthy"
UNREACHABLE: Final = "unreachable"


def printable(name: str) -> str:
    return name.encode(errors="replace")[:MAX_TEXT_BYTES].decode(errors="replace")


def rank(
    order: int,
    calls: float,
    size: float,
    unsent: int,
    ping_s: float | None,
    lag: int,
    watches: int,
    leases: int,
    expiry_s: int,
) -> tuple[float, ...]:
    """The client with the highest rank comes first."""
    match order:
        case ClientQuery.BYTES:
            return size, calls
        case ClientQuery.LAG:
            return lag, ping_s or 0, unsent
        case ClientQuery.PING:
            return ping_s or 0, lag, unsent
        case ClientQuery.UNSENT:
            return unsent, lag
        case ClientQuery.WATCHES:
            return watches, size
        case ClientQuery.LEASES:
            return leases, size
        case ClientQuery.EXPIRY:
            return -expiry_s or -inf, size
    return calls, size


def merge(query: ClientQuery, by_member: Mapping[str, ClientList | str]) -> dict[str, Any]:
    """The result as JSON values. A string is the error of a member that has not responded."""
    lists = [item for item in by_member.values() if isinstance(item, ClientList)]
    processes = [process for item in lists for process in item.servers]
    workers = _newest_workers(processes)
    fronts = [process for process in processes if not process.address]
    proxies = summarize_proxies(processes)

    def rank_of(client: ClientInfo) -> tuple[float, ...]:
        load = client.calls_per_second, client.bytes_per_second, client.unsent_bytes, client.unanswered_ping_s
        return rank(query.order, *load, client.lag, client.watches, client.leases, client.certificate_expires_s)

    clients = sorted((client for item in lists for client in item.clients), key=rank_of, reverse=True)
    errors = _server_errors(by_member, fronts, workers)
    matches = sum(process.matches for process in processes)
    if query.only_old_ca and not all(client.has_old_ca for client in clients):
        clients, matches = _without_unfiltered_servers(clients, processes, errors)
    errors += [("proxy {name} at {address}".format(**one), one["detail"]) for one in proxies if one["detail"]]
    return {
        "clients": [_client_json(client, query.details) for client in clients[: query.limit]],
        "matches": matches,
        "connections": _connections([*fronts, *workers]),
        "proxies": proxies,
        "unreachable": [{"server": server, "error": error} for server, error in dict(errors).items()],
    }


def _without_unfiltered_servers(
    clients: list[ClientInfo], processes: list[ServerProcess], errors: list[tuple[str, str]]
) -> tuple[list[ClientInfo], int]:
    """Returns the clients with an old CA and the number of matches, and adds an error for each server that has ignored
    that filter."""
    unfiltered = {client.server for client in clients if not client.has_old_ca}
    errors += [(f"server {name}", "its release does not report its clients' CAs") for name in sorted(unfiltered)]
    matches = sum(process.matches for process in processes if process.name not in unfiltered)
    return [client for client in clients if client.has_old_ca], matches


def _server_errors(
    by_member: Mapping[str, ClientList | str], fronts: Iterable[ServerProcess], workers: Iterable[ServerProcess]
) -> list[tuple[str, str]]:
    """The label and error of each member, front and proxy worker that has not listed its clients."""
    errors = [(f"member {name}", error) for name, error in by_member.items() if isinstance(error, str)]
    errors += [(f"member {front.name}", front.error) for front in fronts if front.error]
    errors += [(f"proxy {worker.name} at {worker.address}", worker.error) for worker in workers if worker.error]
    return errors


def _connections(processes: Iterable[ServerProcess]) -> int:
    return sum(process.connections for process in processes if not process.error)


def _newest_workers(processes: Iterable[ServerProcess]) -> list[ServerProcess]:
    """A member remembers the workers that have left it, so the last report to any member counts."""
    newest: dict[tuple[str, str, int], ServerProcess] = {}
    for process in sorted(processes, key=lambda process: -process.report_age_s):
        if process.address:
            newest[process.name, process.address, process.index] = process
    by_proxy = {key[:2]: worker for key, worker in sorted(newest.items(), key=lambda item: -item[1].report_age_s)}
    # A proxy that has crashed may have been started again with fewer workers.
    return [one for key, one in sorted(newest.items()) if not one.has_stopped and one.index < by_proxy[key[:2]].count]


def reporting_workers(processes: Iterable[ServerProcess]) -> list[ServerProcess]:
    return [worker for worker in _newest_workers(processes) if worker.report_age_s < UNRESPONSIVE_S]


def redact(process: ServerProcess) -> ServerProcess:
    """Leaves the facts for the notices of a user without the root role, who may list neither proxies nor clients."""
    public = "index", "count", "release", "report_age_s", "has_stopped", "expects_proxies", "ignores_catalog"
    expiries = "certificate_expires_s", "root_expires_s"
    cas = "secret_cas", "certificate_ca", "certificate_digest", "untrusted_proxies"
    result = ServerProcess(is_redacted=True, **{name: getattr(process, name) for name in (*public, *expiries, *cas)})
    result.address = process.address and sha256(f"{process.name} {process.address}".encode()).hexdigest()
    for name in SAMPLES:
        getattr(result, name).count = getattr(process, name).count
    result.reload_error = process.reload_error and "the root role sees which"
    return result


def summarize_proxies(processes: Iterable[ServerProcess]) -> list[dict[str, Any]]:
    by_proxy: dict[tuple[str, str], list[ServerProcess]] = {}
    for worker in _newest_workers(processes):
        by_proxy.setdefault((worker.name, worker.address), []).append(worker)
    return [_proxy_json(workers) for workers in by_proxy.values()]


def _proxy_json(workers: Sequence[ServerProcess]) -> dict[str, Any]:
    newest = min(workers, key=lambda worker: worker.report_age_s)
    reporting = [worker for worker in workers if worker.report_age_s < UNRESPONSIVE_S]
    if not reporting:
        health, detail = UNREACHABLE, f"its last report was {newest.report_age_s:.0f} s ago"
    elif problem := next((worker.problem for worker in reporting if worker.problem), ""):
        health, detail = problem, ""
    elif len(reporting) < newest.count:
        health, detail = "degraded", f"only {len(reporting)} of its {newest.count} workers report"
    else:
        health, detail = HEALTHY, ""
    return {
        "name": newest.name,
        "address": newest.address,
        "release": newest.release,
        "workers": newest.count,
        "clients": sum(worker.connections for worker in reporting) if reporting else None,
        "certificate_expires_at": newest.certificate_expires_s,
        "health": health,
        "detail": detail,
    }


def _client_json(client: ClientInfo, has_details: bool) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "server": client.server,
        "server_address": client.server_address,
        "address": client.address,
        "user": client.user,
        "proxy": client.proxy,
        "keyspace": client.keyspace,
        "user_agent": client.user_agent,
        "certificate_expires_at": client.certificate_expires_s or None,
        "calls_per_second": round(client.calls_per_second, 1),
        "bytes_per_second": round(client.bytes_per_second, 0),
        "watches": client.watches,
        "leases": client.leases,
        "unsent_bytes": client.unsent_bytes,
        "lag_revisions": client.lag,
        "unanswered_ping_seconds": round(client.unanswered_ping_s, 1) if client.HasField("unanswered_ping_s") else None,
    }
    if client.matched_leases:
        fields["matched_leases"] = [f"{lease:016x}" for lease in client.matched_leases]
    if not has_details:
        return fields
    watches = [
        {
            "keyspace": item.keyspace,
            "key": escape(item.key),
            "range_end": escape(item.range_end),
            "watches": item.count,
            "lag_revisions": item.lag,
        }
        for item in client.watch_details
    ]
    return fields | {"watch_details": watches, "lease_ids": [f"{lease:016x}" for lease in client.lease_ids]}
