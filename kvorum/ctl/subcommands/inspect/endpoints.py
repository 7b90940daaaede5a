"""`kvorumctl endpoint`: queries each endpoint's health, status or hash separately, so one failure hides no result."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from kvorum.base.cli.commands import CommandFailed, Invocation
from kvorum.base.cli.tables import format_size
from kvorum.base.durations import format_duration
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.base.quoting import quoted
from kvorum.ctl.admin.endpoints import target_endpoints
from kvorum.ctl.methods import method_of
from kvorum.ctl.session import LoginRejected, Session
from kvorum.ctl.text.printers import fields_header, format_bool
from kvorum.errors import PERMISSION_DENIED
from kvorum.pb.plain import (
    AlarmRequest,
    AlarmResponse,
    HashKVRequest,
    HashKVResponse,
    RangeRequest,
    StatusRequest,
    StatusResponse,
)

ALARM_NAMES = ("NONE", "NOSPACE", "CORRUPT")

STATUS_COLUMNS = (
    *("endpoint", "ID", "version", "storage version", "db size", "in use", "percentage not in use", "quota"),
    *("is leader", "is learner", "raft term", "raft index", "raft applied index", "errors"),
    *("downgrade target version", "downgrade enabled"),
)


class Health(NamedTuple):
    endpoint: str
    healthy: bool
    took: str
    error: str
    hint: str = ""


def health(invocation: Invocation) -> int:
    session = Session(invocation)
    session.check_format()
    results = _check_all(session, target_endpoints(session))
    columns = ("endpoint", "health", "took", "error")
    rows = [(result.endpoint, format_bool(result.healthy), result.took, result.error) for result in results]
    if session.format == "simple":
        for result in results:
            if result.healthy:
                session.write(f"{result.endpoint} is healthy: successfully committed proposal: took = {result.took}\n")
            else:
                session.flush()
                sys.stderr.write(f"{result.endpoint} is unhealthy: failed to commit proposal: {result.error}\n")
    else:
        session.show(
            None,
            lambda: "",
            table=(columns, rows),
            fields=lambda: "".join(
                f'"Endpoint" : {quoted(result.endpoint)}\n"Health" : {format_bool(result.healthy)}\n'
                f'"Took" : {result.took}\n"Error" : {result.error}\n\n'
                for result in results
            ),
            json=[
                {
                    "endpoint": result.endpoint,
                    "health": result.healthy,
                    "took": result.took,
                    **({"error": result.error} if result.error else {}),
                }
                for result in results
            ],
        )
    if all(result.healthy for result in results):
        return 0
    raise CommandFailed("unhealthy cluster", hint="\n".join(dict.fromkeys(one.hint for one in results if one.hint)))


def _check_all(session: Session, endpoints: Sequence[str]) -> list[Health]:
    """Check concurrently, because each unreachable endpoint takes the full --command-timeout."""
    if len(endpoints) < 2:
        return [_check_health(session, endpoint) for endpoint in endpoints]
    from concurrent.futures import ThreadPoolExecutor

    session.unauthenticated_client  # noqa: B018  # one for all threads
    with ThreadPoolExecutor(len(endpoints)) as pool:
        return list(pool.map(partial(_check_health, session), endpoints))


def _storage_error(session: Session, endpoint: str) -> str:
    """A member reports a corrupt store in Status only, since an alarm would stop the whole cluster."""
    try:
        return "; ".join(session.call(StatusRequest(), endpoint=endpoint).errors)
    except CommandFailed as failure:
        if PERMISSION_DENIED.message not in failure.text:  # some etcd releases serve Status to root only
            raise
        return ""


def _check_health(session: Session, endpoint: str) -> Health:
    started_at = time.perf_counter_ns()
    error = hint = ""
    try:
        linearizable_read(session, endpoint)
        alarms: AlarmResponse = session.call(AlarmRequest(), endpoint=endpoint)
        names = [ALARM_NAMES[alarm.alarm] for alarm in alarms.alarms if alarm.alarm]
        error = f"Active Alarm(s): {', '.join(names)}" if names else _storage_error(session, endpoint)
    except CommandFailed as failure:
        error = failure.text
        hint = failure.hint
    return Health(endpoint, not error, format_duration(time.perf_counter_ns() - started_at), error, hint)


class _Probe(RangeRequest):
    """A plain message would drop the field by which a member recognizes a probe, and lets it pass a backlog."""

    def SerializeToString(self, **_options: Any) -> bytes:
        return LINEARIZABLE_PROBE


def linearizable_read(session: Session, endpoint: str) -> None:
    try:
        session.call(_Probe(), endpoint=endpoint, method=method_of(RangeRequest()))
    except CommandFailed as error:
        if error.text != PERMISSION_DENIED.message:  # a denial also proves that there is a quorum
            raise


def _query_each(session: Session, request: Any, subject: str) -> tuple[list[tuple[str, Any]], str]:
    """Query each endpoint. Returns the responses and the last error."""
    results = []
    last_error = ""
    for endpoint in target_endpoints(session):
        try:
            results.append((endpoint, session.call(request, endpoint=endpoint)))
        except LoginRejected:
            raise
        except CommandFailed as error:
            last_error = error.text
            sys.stderr.write(f"Failed to get the {subject} of endpoint {endpoint} ({error.text})\n")
            sys.stderr.write(error.hint and f"{error.hint}\n")
    return results, last_error


def status(invocation: Invocation) -> int:
    session = Session(invocation)
    session.check_format()
    results, last_error = _query_each(session, StatusRequest(), "status")
    rows = [_status_row(endpoint, reply) for endpoint, reply in results]
    session.show(
        None,
        lambda: "".join(", ".join(row) + "\n" for row in rows),
        table=(STATUS_COLUMNS, rows),
        fields=lambda: "".join(_status_fields(session, endpoint, reply) for endpoint, reply in results),
        json=[{"Endpoint": endpoint, "Status": reply} for endpoint, reply in results] or None,
    )
    if last_error:
        raise CommandFailed("") from CommandFailed(last_error)  # It is printed, and a hint may follow.
    return 0


def _status_row(endpoint: str, reply: StatusResponse) -> tuple[str, ...]:
    unused = 100 - reply.dbSizeInUse * 100 // reply.dbSize if reply.dbSize else 0
    return (
        endpoint,
        f"{reply.header.member_id:x}",
        reply.version,
        reply.storageVersion,
        format_size(reply.dbSize),
        format_size(reply.dbSizeInUse),
        f"{unused}%",
        format_size(reply.dbSizeQuota),
        format_bool(reply.leader == reply.header.member_id),
        format_bool(reply.isLearner),
        str(reply.raftTerm),
        str(reply.raftIndex),
        str(reply.raftAppliedIndex),
        ", ".join(reply.errors),
        reply.downgradeInfo.targetVersion,
        format_bool(reply.downgradeInfo.enabled),
    )


def _status_fields(session: Session, endpoint: str, reply: StatusResponse) -> str:
    return (
        f"{fields_header(reply.header, session.style)}"
        f'"Version" : {quoted(reply.version)}\n'
        f'"StorageVersion" : {quoted(reply.storageVersion)}\n'
        f'"DBSize" : {reply.dbSize}\n'
        f'"DBSizeInUse" : {reply.dbSizeInUse}\n'
        f'"DBSizeQuota" : {reply.dbSizeQuota}\n'
        f'"Leader" : {reply.leader}\n'
        f'"IsLearner" : {format_bool(reply.isLearner)}\n'
        f'"RaftIndex" : {reply.raftIndex}\n'
        f'"RaftAppliedIndex" : {reply.raftAppliedIndex}\n'
        f'"Errors" : [{" ".join(reply.errors)}]\n'
        f'"Endpoint" : {quoted(endpoint)}\n'
        f'"DowngradeTargetVersion" : {quoted(reply.downgradeInfo.targetVersion)}\n'
        f'"DowngradeEnabled" : {format_bool(reply.downgradeInfo.enabled)}\n\n'
    )


def hash_kv(invocation: Invocation) -> None:
    session = Session(invocation)
    session.check_format()
    results, last_error = _query_each(session, HashKVRequest(revision=invocation.flags["rev"]), "hash")
    rows = [(endpoint, str(reply.hash), str(reply.hash_revision)) for endpoint, reply in results]
    session.show(
        None,
        lambda: "".join(", ".join(row) + "\n" for row in rows),
        table=(("endpoint", "hash", "hash revision"), rows),
        fields=lambda: "".join(_hash_fields(session, endpoint, reply) for endpoint, reply in results),
        json=[{"Endpoint": endpoint, "HashKV": reply} for endpoint, reply in results] or None,
    )
    if last_error:
        raise CommandFailed(last_error)


def _hash_fields(session: Session, endpoint: str, reply: HashKVResponse) -> str:
    return (
        f"{fields_header(reply.header, session.style)}"
        f'"Endpoint" : {quoted(endpoint)}\n"Hash" : {reply.hash}\n"HashRevision" : {reply.hash_revision}\n\n'
    )
