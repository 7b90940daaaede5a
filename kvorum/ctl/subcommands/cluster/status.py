"""`kvorumctl cluster status`: whether all is well, and whether a member may be stopped."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from shutil import get_terminal_size
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation
from kvorum.base.cli.tables import format_size
from kvorum.base.cli.terminal import format_columns
from kvorum.base.escapes import escape
from kvorum.base.protocol.cluster_settings import QUOTA, RETENTION
from kvorum.ctl.admin.survey import MISSING_METRICS, Survey, survey
from kvorum.ctl.session import Session
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.tls_hints import tls_hint
from kvorum.server.status.ages import format_age, format_time_left
from kvorum.server.status.facts import Facts
from kvorum.server.status.readiness import Verdict
from kvorum.server.status.summary import Cluster

HEADINGS: Final = ("member", "ID", "endpoint", "role", "lag", "release", "fsync", "quota use")
PROXY_HEADINGS: Final = ("proxy", "address", "release", "clients", "certificate expires", "health")
QUESTION_WIDTH: Final = 21


def status(invocation: Invocation) -> int:
    session = Session(invocation)
    session.check_format()
    name = invocation.flags["can-stop"]
    if "can-stop" in invocation.flags.changed and not name:  # an unset shell variable must not read as a yes
        raise CommandFailed("--can-stop needs the name or ID of a member", EXIT_BAD_ARGUMENTS)
    reject_keyspace(session.flags)
    found = asyncio.run(survey(session))
    cluster = Cluster(found.members, time.time(), found.membership_error)
    summary = {**cluster.summary(), "missing": found.missing}
    if name:
        is_ok, reason = cluster.can_stop(_find_member(found, name))
        summary["can_stop"] = {"member": name, "allowed": is_ok, "reason": reason}
        text = f"{name} {'may' if is_ok else 'must not'} be stopped now: {reason}.\n{_format_problems(summary)}"
    else:
        is_ok = summary["healthy"]
        text = format_summary(summary, get_terminal_size().columns if sys.stdout.isatty() else 1000, session)
    session.write(json.dumps(summary) + "\n" if session.format == "json" else text)
    if found.membership_error and (hint := tls_hint(json.dumps(summary["problems"]))):
        session.flush()
        print(hint, file=sys.stderr)
    return 0 if is_ok else EXIT_FAILED


def _find_member(found: Survey, name: str) -> Facts:
    if found.membership_error:
        return Facts(name=name)  # no member may be stopped, so the name does not matter
    matches = [member for member in found.members if name in (member.name, member.id)]
    if len(matches) != 1:
        known = ", ".join(f"{member.name} ({member.id})" for member in found.members if member.id)
        text = f"{len(matches) or 'no'} members have the name or ID {name}; the members are {known}"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    return matches[0]


def format_summary(summary: dict[str, Any], width: int, session: Session) -> str:
    table = format_columns(HEADINGS, [_row(member) for member in summary["members"]], width, session.style.colours)
    if proxies := summary.get("proxies"):
        table += "\n" + format_columns(PROXY_HEADINGS, list(map(_proxy_row, proxies)), width, session.style.colours)
    lines = [summary["headline"]]
    if summary["state"]:  # otherwise no member has responded
        expiry_s = summary["certificates_expire_in_s"]
        lines += [
            f"State: {summary['state']}",
            f"Repairs: {', '.join('{peer_url} ({step})'.format(**repair) for repair in summary['repairs']) or 'none'}",
            f"Alarms: {', '.join(sorted({alarm['type'] for alarm in summary['alarms']})) or 'none'}",
            f"Certificates: {'none reported' if expiry_s is None else _format_expiry(expiry_s)}",
        ]
    if settings := summary.get("settings"):
        labels = {QUOTA: "quota", RETENTION: "retention"}
        lines.append(f"Settings: {', '.join(f'{labels.get(name, name)} {value}' for name, value in settings.items())}")
    if stage := summary.get("rotation_stage"):
        lines.append(f"Rotation of the secret: stage {stage} of 3")
    if keyspaces := summary.get("keyspaces"):
        lines.append(f"Keyspaces: {', '.join(f'{count} {state}' for state, count in keyspaces.items())}")
    is_partial = any(fact.startswith(MISSING_METRICS) for fact in summary["missing"])
    answers = summary["readiness"].values()
    is_partial |= any(answer["answer"] == Verdict.UNKNOWN for answer in answers)
    verdict = "The available facts show no problem." if is_partial else "All is well."
    lines += [f"Not available: {fact}" for fact in summary["missing"]]
    lines += ["", *(f"{answer['question'] + ':':<{QUESTION_WIDTH}}{answer['text']}" for answer in answers)]
    # A keyspace whose clients compact has this notice for good, so it does not replace the verdict.
    is_well = all(
        one["kind"] == "keyspaces_no_retention" for one in (*summary["problems"], *summary.get("notices", ()))
    )
    return "\n".join([table, *lines, (f"\n{verdict}\n" if is_well else "") + _format_problems(summary)])


def _row(member: dict[str, Any]) -> tuple[str, ...]:
    used = member["used_bytes"]
    quota = member["quota_bytes"]
    return (
        *(member["name"], member["id"], member["endpoint"].rpartition("://")[2], member["role"]),
        "" if member["lag_entries"] is None else str(member["lag_entries"]),
        member["release"] or "",
        "" if member["fsync_ms"] is None else f"{member['fsync_ms']:.1f} ms",
        "" if used is None else f"{used / quota:.0%} of {format_size(quota)}" if quota else format_size(used),
    )


def _proxy_row(proxy: dict[str, Any]) -> list[str]:
    clients = "" if proxy["clients"] is None else str(proxy["clients"])
    expiry = format_time_left(proxy["certificate_expires_at"])
    cells = proxy["name"], proxy["address"], proxy["release"], clients, expiry, proxy["health"]
    return [escape(cell.encode()) for cell in cells]


def _format_expiry(expiry_s: float) -> str:
    return f"the first expires in {format_age(expiry_s)}" if expiry_s > 0 else "one has expired or is unusable"


def _format_problems(summary: dict[str, Any]) -> str:
    groups = ("Problem", summary["problems"]), (" Notice", summary.get("notices", ()))
    return "".join(
        f"\n{label}: {one['text']}\n   Next: {one['next_step']}\n" for label, group in groups for one in group
    )
