"""Turns the members' reports into the summary that `kvorumctl cluster status` also shows."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Mapping, Sequence
from typing import Any

from kvorum.pb.clients_pb2 import ClientList
from kvorum.server.status.facts import Facts
from kvorum.server.status.summary import Cluster


def summarize(members: Sequence[Mapping[str, Any]], now_unix_s: float) -> dict[str, Any]:
    """`members` are those of the Cluster page, each with its report or error."""
    membership_error = "" if members else "the member's store is not responding"
    return Cluster([_facts(member) for member in members], now_unix_s, membership_error, _binary_size).summary()


def _binary_size(size_bytes: int) -> str:
    """As the pages format sizes."""
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, 4)
    number = size_bytes / 1024**power
    return f"{number:.{1 if power and number < 100 else 0}f} {('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"


def _facts(member: Mapping[str, Any]) -> Facts:
    """The report of an earlier release lacks some fields."""
    keyspace = member.get("keyspace") or {}
    facts = Facts(
        id=member["id"],
        name=member["name"],
        endpoint=next(iter(member["client_urls"]), ""),
        peer_urls=member.get("peer_urls", ()),
        is_learner=member["learner"],
        error="no response yet" if member["error"] is None else member["error"],
        release=member.get("release", ""),
        api_version=member.get("version", ""),
        has_leader=bool(member.get("leader")),
        is_leader=member.get("leader") == member["id"],
        term=member.get("term", 0),
        committed=member.get("committed", 0),
        applied=member.get("applied", 0),
        used_bytes=member.get("db_in_use", 0),
        file_bytes=member.get("db_size", 0),
        quota_bytes=member.get("quota", 0),
        state=keyspace.get("state", "active"),
        caught_up_at=keyspace.get("caught_up_at", 0),
        has_replica_failed=bool(keyspace.get("error")),
        backup=member.get("backup"),
        processes=ClientList.FromString(b64decode(member.get("servers", ""))).servers,
    )
    facts.add_metrics(member.get("metrics", ()))
    facts.add_errors([*member.get("alarms", ()), *member.get("storage_errors", ())])
    return facts
