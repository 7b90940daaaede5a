"""`kvorumctl endpoint`: queries each endpoint's health, status or hash separately, so one failure hides no result."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from kvorum.cli.commands import EXIT_FAILED, CommandFailed, Invocation
from kvorum.cli.quoting import quoted
from kvorum.cli.tables import size
from kvorum.ctl.session import LoginRefused, Session
from kvorum.ctl.text.printers import fields_header, truth
from kvorum.durations import format_duration
from kvorum.errors import PERMISSION_DENIED
from kvorum.pb.plain import (
    AlarmRequest,
    AlarmResponse,
    HashKVRequest,
    HashKVResponse,
    MemberListRequest,
    RangeRequest,
    StatusRequest,
    StatusResponse,
)

ALARMS = ("NONE", "NOSPACE", "CORRUPT")
"""Indexed by enum value."""

STATUS_COLUMNS = (
    *("endpoint", "ID", "version", "storage version", "db size", "in use", "percentage not in use", "quota"),
    *("is leader", "is learner", "raft term", "raft index", "raft applied index", "errors"),
    *("downgrade target version", "downgrade enabled"),
)


def targets(session: Session) -> tuple[str, ...]:
    """The endpoints to query: with --cluster, the client URLs of all members."""
    if not session.given["cluster"]:
        return session.endpoints
    try:
        members = session.ask(MemberListRequest(linearizable=True)).members
    except CommandFailed as error:
        raise CommandFailed(f"failed to fetch endpoints from etcd cluster member list: {error.text}") from None
    return tuple(dict.fromkeys(url for member in members for url in member.clientURLs))


class Health(NamedTuple):
    """The result of an endpoint's health check, which is a linearizable read."""

    endpoint: str
    healthy: bool
    took: str
    error: str


def health(call: Invocation) -> int:
    """Runs `endpoint health`."""
    session = Session(call)
    session.check_format()
    found = _all_healths(session, targets(session))
    columns = ("endpoint", "health", "took", "error")
    rows = [(one.endpoint, truth(one.healthy), one.took, one.error) for one in found]
    if session.format == "simple":
        for one in found:
            if one.healthy:
                session.write(f"{one.endpoint} is healthy: successfully committed proposal: took = {one.took}\n")
            else:
                session.flush()
                sys.stderr.write(f"{one.endpoint} is unhealthy: failed to commit proposal: {one.error}\n")
    else:
        session.show(
            None,
            lambda: "",
            table=(columns, rows),
            fields=lambda: "".join(
                f'"Endpoint" : {quoted(one.endpoint)}\n"Health" : {truth(one.healthy)}\n'
                f'"Took" : {one.took}\n"Error" : {one.error}\n\n'
                for one in found
            ),
            json=[
                {
                    "endpoint": one.endpoint,
                    "health": one.healthy,
                    "took": one.took,
                    **({"error": one.error} if one.error else {}),
                }
                for one in found
            ],
        )
    if all(one.healthy for one in found):
        return 0
    raise CommandFailed("unhealthy cluster")


def _all_healths(session: Session, endpoints: Sequence[str]) -> list[Health]:
    """Check concurrently, because each unreachable endpoint takes the full --command-timeout."""
    if len(endpoints) < 2:
        return [_health(session, endpoint) for endpoint in endpoints]
    from concurrent.futures import ThreadPoolExecutor

    session.connected  # noqa: B018  # one for all threads
    with ThreadPoolExecutor(len(endpoints)) as pool:
        return list(pool.map(partial(_health, session), endpoints))


def _storage_error(session: Session, endpoint: str) -> str:
    """A member reports a corrupt store in Status only, since an alarm would stop the whole cluster."""
    try:
        return "; ".join(session.ask(StatusRequest(), endpoint=endpoint).errors)
    except CommandFailed as failure:
        if PERMISSION_DENIED.message not in failure.text:  # some etcd releases serve Status to root only
            raise
        return ""


def _health(session: Session, endpoint: str) -> Health:
    began = time.perf_counter_ns()
    error = ""
    try:
        confirm(session, endpoint)
        alarms: AlarmResponse = session.ask(AlarmRequest(), endpoint=endpoint)
        names = [ALARMS[alarm.alarm] for alarm in alarms.alarms if alarm.alarm]
        error = f"Active Alarm(s): {', '.join(names)}" if names else _storage_error(session, endpoint)
    except CommandFailed as failure:
        error = failure.text
    return Health(endpoint, not error, format_duration(time.perf_counter_ns() - began), error)


def confirm(session: Session, endpoint: str) -> None:
    """Make a linearizable read at one member. Raises CommandFailed."""
    try:
        session.ask(RangeRequest(key=b"health", limit=1, keys_only=True), endpoint=endpoint)
    except CommandFailed as error:
        if error.text != PERMISSION_DENIED.message:  # a denial also proves that there is a quorum
            raise


def _each(session: Session, request: Any, what: str) -> tuple[list[tuple[str, Any]], str]:
    """Query each endpoint. Returns the responses and the last error."""
    found, problem = [], ""
    for endpoint in targets(session):
        try:
            found.append((endpoint, session.ask(request, endpoint=endpoint)))
        except LoginRefused:
            raise
        except CommandFailed as error:
            problem = error.text
            sys.stderr.write(f"Failed to get the {what} of endpoint {endpoint} ({error.text})\n")
    return found, problem


def status(call: Invocation) -> int:
    """Runs `endpoint status`."""
    session = Session(call)
    session.check_format()
    found, problem = _each(session, StatusRequest(), "status")
    rows = [_status_row(endpoint, reply) for endpoint, reply in found]
    session.show(
        None,
        lambda: "".join(", ".join(row) + "\n" for row in rows),
        table=(STATUS_COLUMNS, rows),
        fields=lambda: "".join(_status_fields(session, endpoint, reply) for endpoint, reply in found),
        json=[{"Endpoint": endpoint, "Status": reply} for endpoint, reply in found] or None,
    )
    return EXIT_FAILED if problem else 0


def _status_row(endpoint: str, reply: StatusResponse) -> tuple[str, ...]:
    unused = 100 - reply.dbSizeInUse * 100 // reply.dbSize if reply.dbSize else 0
    return (
        endpoint,
        f"{reply.header.member_id:x}",
        reply.version,
        reply.storageVersion,
        size(reply.dbSize),
        size(reply.dbSizeInUse),
        f"{unused}%",
        size(reply.dbSizeQuota),
        truth(reply.leader == reply.header.member_id),
        truth(reply.isLearner),
        str(reply.raftTerm),
        str(reply.raftIndex),
        str(reply.raftAppliedIndex),
        ", ".join(reply.errors),
        reply.downgradeInfo.targetVersion,
        truth(reply.downgradeInfo.enabled),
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
        f'"IsLearner" : {truth(reply.isLearner)}\n'
        f'"RaftIndex" : {reply.raftIndex}\n'
        f'"RaftTerm" : {reply.raftTerm}\n'
        f'"RaftAppliedIndex" : {reply.raftAppliedIndex}\n'
        f'"Errors" : [{" ".join(reply.errors)}]\n'
        f'"Endpoint" : {quoted(endpoint)}\n'
        f'"DowngradeTargetVersion" : {quoted(reply.downgradeInfo.targetVersion)}\n'
        f'"DowngradeEnabled" : {truth(reply.downgradeInfo.enabled)}\n\n'
    )


def hash_kv(call: Invocation) -> None:
    """Runs `endpoint hashkv`."""
    session = Session(call)
    session.check_format()
    found, problem = _each(session, HashKVRequest(revision=call.given["rev"]), "hash")
    rows = [(endpoint, str(reply.hash), str(reply.hash_revision)) for endpoint, reply in found]
    session.show(
        None,
        lambda: "".join(", ".join(row) + "\n" for row in rows),
        table=(("endpoint", "hash", "hash revision"), rows),
        fields=lambda: "".join(_hash_fields(session, endpoint, reply) for endpoint, reply in found),
        json=[{"Endpoint": endpoint, "HashKV": reply} for endpoint, reply in found] or None,
    )
    if problem:
        raise CommandFailed(problem)


def _hash_fields(session: Session, endpoint: str, reply: HashKVResponse) -> str:
    return (
        f"{fields_header(reply.header, session.style)}"
        f'"Endpoint" : {quoted(endpoint)}\n"Hash" : {reply.hash}\n"HashRevision" : {reply.hash_revision}\n\n'
    )
