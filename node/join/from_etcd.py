"""The rules of `cluster init --from-etcd`: which member's copy of etcd's data becomes the cluster. This module is pure.

On each machine, `kvorum install member --from-etcd` has stopped and fenced etcd, and has then copied its data. So the
copies are final. If all members have one, the most recent log has every committed entry, by Raft's election rule.
"""

from collections.abc import Sequence
from typing import Final

from kvorum.pb.join_pb2 import EtcdCopy, JoinStatus, RestorePlan
from kvorum.pb.operator_pb2 import RestoreRecord

INSTALL: Final = "`kvorum install member --from-etcd`"
NEEDS_FROM_ETCD: Final = "has replaced etcd, whose data only `kvorumctl cluster init --from-etcd` keeps"


def position(copy: EtcdCopy) -> tuple[int, int]:
    return copy.last_term, copy.last_index


def obstacle(statuses: Sequence[JoinStatus]) -> str:
    """Returns the reason why these members cannot take the place of one stopped etcd cluster, or ""."""
    for status in statuses:
        if not status.HasField("etcd"):
            return f"{status.name} has no copy of a stopped etcd: run {INSTALL} there"
    first = statuses[0]
    member_ids = sorted(status.etcd.member_id for status in statuses)
    for status in statuses:
        if status.etcd.cluster_id != first.etcd.cluster_id:
            return f"{first.name} and {status.name} have the data of different etcd clusters"
        if sorted(status.etcd.member_ids) != member_ids:
            listed = ", ".join(f"{member_id:x}" for member_id in sorted(status.etcd.member_ids))
            waiting = ", ".join(f"{member_id:x}" for member_id in member_ids)
            return f"the etcd of {status.name} had the members {listed}, but --join leads to {waiting}"
    if not most_recent(statuses).etcd.has_auth and (names := [one.name for one in statuses if one.enables_auth]):
        return f"etcd has no authentication, so --enable-auth of {', '.join(names)} would lock its clients out"
    return ""


def most_recent(statuses: Sequence[JoinStatus]) -> JoinStatus:
    return max(statuses, key=lambda status: (position(status.etcd), status.etcd.member_id))


def plan_for(copy: EtcdCopy, requested: RestorePlan) -> RestorePlan:
    """Keeps the revisions. Only the record's source and time come from the client."""
    record = RestoreRecord(source_id=requested.record.source_id, unix_ms=requested.record.unix_ms)
    return RestorePlan(sha256=copy.sha256, size_bytes=copy.size_bytes, etcd=copy, record=record)


def covers(plan: RestorePlan, own: EtcdCopy | None) -> bool:
    """Whether the plan has every committed entry that this member's etcd had."""
    return own is not None and plan.etcd.cluster_id == own.cluster_id and position(plan.etcd) >= position(own)
