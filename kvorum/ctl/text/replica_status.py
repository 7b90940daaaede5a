"""Formats a keyspace's description for `kvorumctl replica`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from kvorum.base.cli.revision_bump import describe_rise
from kvorum.client.copies import SERVING
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, Description
from kvorum.tools.replication.leftovers import format_names, list_names
from kvorum.tools.replication.standby.results import DEFAULT
from kvorum.tools.source.operator_client import state_name


def status_of(description: Description, now_ms: int) -> dict[str, Any]:
    """The fields of `replica status`. None is unknown or not applicable. The lag grows while no replicator reports."""
    entry = description.entry
    revision = description.header.revision
    progress = entry.progress
    following = entry.state == CatalogEntry.REPLICA and progress.reported_ms
    verified = progress.verified_ms
    return {
        "state": state_name(entry),
        "epoch": entry.epoch,
        "revision": revision,
        "compact_revision": description.compact_revision,
        "source_cluster_id": f"{progress.source_cluster_id:x}" if following else None,
        "source_revision": max(revision, progress.source_revision) if following else None,
        "lag_revisions": max(0, progress.source_revision - revision) if following else None,
        "lag_seconds": max(0, now_ms - progress.caught_up_ms) / 1000 if following and progress.caught_up_ms else None,
        "replicator": entry.replicator or None if following else None,
        "reported_at": _format_time(progress.reported_ms) if following else None,
        "verified_hash": progress.verified_hash if verified else None,
        "verified_revision": progress.verified_revision if verified else None,
        "verified_compact_revision": progress.verified_compact_revision if verified else None,
        "verified_at": _format_time(verified) if verified else None,
        "cutover": Attempt.Phase.Name(entry.attempt.phase).lower() if entry.attempt.id else None,
        "error": progress.error or None if following else None,
    }


def format_status(status: dict[str, Any]) -> str:
    known = {f"{name.replace('_', ' ')}:": value for name, value in status.items() if value is not None}
    width = max(map(len, known))
    return "".join(f"{name:<{width}} {value}\n" for name, value in known.items())


def format_cluster_status(rows: Sequence[dict[str, Any]], summary: dict[str, Any]) -> str:
    """A line for each copy, from its `name`, `source_moved` and the fields of `status_of`, and then the summary."""
    columns = ("name", "state", "epoch", "revision", "lag_revisions", "lag_seconds", "cutover")
    table = [[*(column.replace("_", " ").upper() for column in columns), "NOTE"]]
    for row in rows:
        note = row["error"] or ("moved to another cluster" if row["source_moved"] else "")
        table.append([*("-" if row[column] is None else str(row[column]) for column in columns), note])
    widths = [max(map(len, cells)) for cells in zip(*table, strict=True)]
    lines = ["  ".join(map(str.ljust, cells, widths, strict=True)).rstrip() for cells in table]
    lag = "unknown" if summary["lag_seconds"] is None else f"{summary['lag_seconds']:.1f} s"
    total = f"Replicas: {summary['replicas']}, of which {summary['failed']} have failed. The largest lag is {lag}"
    return "\n".join([*lines, total if summary["replicas"] else "The cluster has no replica", ""])


def format_pause(pause_s: float | None) -> str:
    """The end of a cutover's result line. It is empty if another run has frozen the source."""
    return "" if pause_s is None else f"; writes paused for {pause_s:.3f} s"


def cluster_promotion_warning(replicas: Sequence[Description], bump_revision: int | None) -> str:
    """The consequences of the forced promotion of all these replicas."""

    def names(condition: Callable[[CatalogEntry], object]) -> str:
        return list_names([copy.entry.name or DEFAULT for copy in replicas if condition(copy.entry)])

    progresses = [copy.entry.progress for copy in replicas]
    points = [f"{len(replicas)} replicas become active, and writes that they lack are lost: {names(lambda _: True)}."]
    points += _auth_points(replicas)
    if times := [progress.caught_up_ms for progress in progresses if progress.caught_up_ms]:
        points.append(f"They have all writes up to {_format_time(min(times))}.")
    if len(sources := {f"{one.source_cluster_id:x}" for one in progresses if one.source_cluster_id}) > 1:
        points.append(f"They follow several clusters, all of which must be lost: {list_names(sorted(sources))}.")
    for text, listed in (
        ("These have never caught up, and may be incomplete", names(lambda entry: not entry.progress.caught_up_ms)),
        ("Replication of these had failed", names(lambda entry: entry.progress.error)),
        ("`replica cutover` can finish these without loss", names(lambda entry: entry.attempt.phase == Attempt.SEALED)),
    ):
        if listed:
            points.append(f"{text}: {listed}.")
    points += [
        "The source's v2 keys, and its keyspaces without a replica here, stay at the source.",
        f"All leases are revoked, and their {sum(copy.leased_keys for copy in replicas)} keys are deleted.",
        f"Revisions rise {describe_rise(bump_revision)} and all history is compacted, so watchers must list again.",
        "Two clusters will accept writes, unless the other one is stopped or cut off from all clients.",
    ]
    return "A forced promotion has these effects:\n" + "\n".join(f"- {point}" for point in points)


def _auth_points(copies: Sequence[Description]) -> list[str]:
    names = ", ".join(name for copy in copies for name in copy.members_enabling_auth)
    return (
        [f"--enable-auth of {names} enables authentication, which locks out clients without a user."] if names else []
    )


def forced_promotion_warning(
    description: Description, bump_revision: int | None, keep_leases: bool, named: Sequence[CatalogEntry] = ()
) -> str:
    """The consequences of a forced promotion. `named` has the cluster's keyspaces, if the default one is promoted."""
    entry = description.entry
    revision = description.header.revision
    progress = entry.progress
    points = [f"Writes that another copy accepted after revision {revision} are lost."]
    if entry.state == CatalogEntry.REPLICA:
        if progress.caught_up_ms:
            points.append(
                f"The replica has all writes up to {_format_time(progress.caught_up_ms)}. "
                f"At the last report it lacked {max(0, progress.source_revision - revision)} revisions."
            )
        if progress.error:
            points.append(f"Replication had failed: {progress.error}.")
        if entry.attempt.phase == Attempt.SEALED:
            points.append("A cutover has copied everything: `replica cutover` can finish it without these losses.")
        if not entry.name:
            points.append(
                "The source's v2 keys, and its named keyspaces without a replica here, stay at the source. "
                "This cluster grants v2 locks that are held there."
            )
    points += _auth_points([description])
    if description.v2.nodes:
        points.append(
            f"This cluster starts to serve its own {_format_v2_count(description)}, which may be out of date."
        )
    served = {keyspace.name for keyspace in named if keyspace.state in SERVING}
    if waiting := [keyspace for keyspace in named if keyspace.name not in served]:
        points.append(f"These keyspaces stay inactive until each is promoted with --keyspace: {format_names(waiting)}.")
    if keep_leases:
        points.append("Leases are kept: a client may renew one and believe that it holds a lock whose key was lost.")
    else:
        points.append(f"All leases are revoked, and their {description.leased_keys} keys are deleted.")
    rise = describe_rise(bump_revision)
    points.append(f"The revision rises {rise} and all history is compacted, so watchers must list again.")
    points.append("Two clusters will accept writes, unless the other one is stopped or cut off from all clients.")
    return "A forced promotion has these effects:\n" + "\n".join(f"- {point}" for point in points)


def retirement_warning(description: Description, named: Sequence[CatalogEntry]) -> str:
    """The further effects of retiring the default keyspace, and the keyspaces that stay active."""
    text = f" It stops serving its {_format_v2_count(description)}." if description.v2.nodes else ""
    if serving := [keyspace for keyspace in named if keyspace.state in SERVING]:
        text += f" These keyspaces stay active until each is retired with --keyspace: {format_names(serving)}."
    return text


def _format_v2_count(description: Description) -> str:
    return f"{description.v2.nodes}{' or more' if description.v2.more else ''} v2 keys and directories"


def _format_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
