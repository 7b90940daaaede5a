"""The logged requests that change what keyspaces share. They are never parked: the log waits for the queues instead.

A parked request therefore sees the catalog and the cluster's alarms as of its own position in the log.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from kvorum.node.apply.machine.alarms import applies_to_all_keyspaces
from kvorum.node.apply.machine.parking import LoggedRequest
from kvorum.node.links import ops
from kvorum.node.links.requests import IN_KEYSPACE, Op
from kvorum.pb.rpc_pb2 import AlarmRequest


class Barrier(Enum):
    """What a request waits for."""

    NOTHING = auto()
    USERS = auto()
    """The default keyspace's changes of users, which decide whether the request is permitted."""
    OWN_QUEUE = auto()
    ALL_QUEUES = auto()


_BARRIERS: Final[dict[int, Barrier]] = {
    **dict.fromkeys(ops.having(ops.CHANGES_CATALOG), Barrier.ALL_QUEUES),
    **dict.fromkeys((Op.PUBLISH, Op.CLUSTER_VERSION), Barrier.NOTHING),
    **dict.fromkeys((Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE), Barrier.NOTHING),
    **dict.fromkeys((Op.KEYSPACE_CREATE, Op.KEYSPACE_STAGE, Op.DOWNGRADE), Barrier.USERS),
    Op.CATALOG_CHANGE: Barrier.OWN_QUEUE,
    Op.MEMBER_ADD: Barrier.ALL_QUEUES,  # its release may be unable to open a snapshot with parked requests
}

_ALARM: Final = int(Op.ALARM)


def barrier_of(request: LoggedRequest) -> Barrier | None:
    """None for a request that concerns only its keyspace, and may be parked."""
    if request.op == _ALARM and not request.flags & IN_KEYSPACE:
        alarm = AlarmRequest.FromString(request.body)
        if alarm.action != AlarmRequest.GET and applies_to_all_keyspaces(alarm.alarm, alarm.memberID):
            return Barrier.ALL_QUEUES
    return _BARRIERS.get(request.op)
