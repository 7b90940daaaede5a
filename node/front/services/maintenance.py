"""The front's Maintenance service: status, alarms, hashes, defragmentation, leadership transfer and downgrade.

The streaming Snapshot method is in `snapshots.py`.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final

from kvorum import API_VERSION, errors
from kvorum.base.protocol.methods import STATUS
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.errors import Code, Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Caller, Handler, Member, UnaryHandler, authorize_unary, with_admission
from kvorum.node.front.services.kv import parsing, read_handler
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import INTERNAL_USER, LINEARIZABLE, Op
from kvorum.node.links.state import StateQueries, States, storage_errors
from kvorum.pb.operator_pb2 import Description
from kvorum.pb.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    AlarmType,
    DefragmentRequest,
    DowngradeRequest,
    HashKVRequest,
    HashRequest,
    MoveLeaderRequest,
    StatusRequest,
    StatusResponse,
)

UNKNOWN_ALARM_ACTION: Final = Status(Code.INVALID_ARGUMENT, "etcdserver: unknown alarm action")
"""kvorum's own error: etcd crashes on this request."""

UNKNOWN_METHOD: Final = Status(Code.UNKNOWN, "etcdserver: unknown method")

VERSION: Final = re.compile(
    r"(0*[0-9]{1,18})\.(0*[0-9]{1,18})(?:\.0*[0-9]{1,18}(?:-[0-9A-Za-z.-]*)?(?:\+[0-9A-Za-z.-]*)?)?"
)
"""A semantic version; the patch number and what follows it are optional."""


class KeyspaceStatus:
    """Completes the Status calls of a named keyspace. Those that have shared the processes' reports also share the
    query of the keyspace, which bypasses its windows."""

    def __init__(self, calls: KeyspaceCalls) -> None:
        self._calls = calls
        self._reports: States | None = None
        self._waiting: list[ServerCall] = []
        """The calls that have got `_reports`, whose query is in flight."""

    def respond(self, call: ServerCall, reports: States) -> None:
        if reports is self._reports:
            self._waiting.append(call)
            return
        self._reports, self._waiting = reports, [call]
        on_done = partial(self._on_described, reports, self._waiting)
        self._calls.read(CallbackCall(on_done), Op.DESCRIBE, b"", 0, INTERNAL_USER)

    def _on_described(self, reports: States, waiting: list[ServerCall], description: bytes | Status) -> None:
        if reports is self._reports:
            self._reports, self._waiting = None, []
        if isinstance(description, Status):
            for call in waiting:
                call.fail(*description)
            return
        response = _keyspace_status(status_response(reports[Process.RAFT], reports[Process.APPLY]), description)
        for call in waiting:
            call.reply(response)


def unary_handlers(member: Member, states: StateQueries) -> dict[str, UnaryHandler]:
    calls = member.calls
    keyspace_status = KeyspaceStatus(calls)

    def alarm(call: ServerCall, caller: Caller, message: bytes, request: AlarmRequest) -> None:
        if request.action not in AlarmRequest.AlarmAction.values():
            call.fail(*UNKNOWN_ALARM_ACTION)
        elif request.action == AlarmRequest.GET:  # part of health checks, so it must not wait behind writes
            calls.read(call, Op.ALARM_LIST, message, LINEARIZABLE, caller.user)
        elif calls.keyspace_id and request.alarm == AlarmType.CORRUPT:
            call.fail(*errors.NOT_IN_KEYSPACE)
        elif calls.keyspace_id and request.action == AlarmRequest.DEACTIVATE:
            on_done = partial(disarm_below_quota, call, caller, message)
            describe = partial(calls.read, call.then(on_done), Op.DESCRIBE, b"", LINEARIZABLE, INTERNAL_USER)
            authorize_unary(member, caller, Op.IS_ROOT, call, describe)
        else:
            calls.propose(call, Op.ALARM, message, caller.user)

    def disarm_below_quota(call: ServerCall, caller: Caller, message: bytes, reply: bytes) -> None:
        """Only the alarm enforces a quota. Apply cannot decide this: members compact at their own pace."""
        if 0 < (usage := Description.FromString(reply)).quota_bytes <= usage.used_bytes:
            call.fail(*errors.NO_SPACE)
        else:
            calls.propose(call, Op.ALARM, message, caller.user)

    def status(call: ServerCall, caller: Caller, _message: bytes, _request: StatusRequest) -> None:
        started = calls.now()

        def on_done(reports: States) -> None:
            calls.slow_calls.on_call_finished(call.peer, STATUS, calls.now() - started)
            if Process.RAFT not in reports or Process.APPLY not in reports:
                call.fail(*errors.TIMEOUT)
            elif calls.keyspace_id:
                keyspace_status.respond(call, reports)
            else:
                call.reply(status_response(reports[Process.RAFT], reports[Process.APPLY]))

        query_states = partial(states.query_shared, {Process.RAFT, Process.APPLY}, on_done)
        authorize_unary(member, caller, Op.IS_USER, call, query_states)

    def move_leader(call: ServerCall, caller: Caller, message: bytes, _request: MoveLeaderRequest) -> None:
        move = partial(calls.send_change, call, Op.MOVE_LEADER, message)
        authorize_unary(member, caller, Op.IS_ROOT, call, move)

    methods = {
        "Alarm": parsing(AlarmRequest, alarm),
        "Status": parsing(StatusRequest, status),
        "Hash": read_handler(member, HashRequest, Op.HASH),
        "HashKV": read_handler(member, HashKVRequest, Op.HASH_KV),
        "Defragment": read_handler(member, DefragmentRequest, Op.DEFRAGMENT),
        "MoveLeader": parsing(MoveLeaderRequest, move_leader),
        "Downgrade": downgrade_handler(member),
    }
    wrapped = {name: with_admission(member, handler) for name, handler in methods.items()}
    wrapped["Status"] = with_admission(member, methods["Status"], learner_serves=lambda _message: True)
    return {f"/etcdserverpb.Maintenance/{name}": handler for name, handler in wrapped.items()}


def status_response(raft: dict[str, Any], apply: dict[str, Any]) -> bytes:
    """A StatusResponse from the states of the raft and the apply process (MA1-MA6)."""
    response = StatusResponse(
        version=API_VERSION,
        dbSize=apply["db_size"],
        dbSizeInUse=apply["db_size_in_use"],
        dbSizeQuota=apply["quota"],
        leader=raft["leader"],
        raftIndex=raft["committed"],
        raftTerm=raft["term"],
        raftAppliedIndex=apply["applied"],
        isLearner=raft["is_learner"],
        storageVersion=apply["cluster_version"],
    )
    response.header.cluster_id = apply["cluster_id"]
    response.header.member_id = apply["member_id"]
    response.header.revision = apply["revision"]
    response.header.raft_term = raft["term"]
    response.downgradeInfo.SetInParent()
    if apply["downgrade_target"]:
        response.downgradeInfo.enabled = True
        response.downgradeInfo.targetVersion = apply["downgrade_target"]
    if not raft["leader"]:
        response.errors.append(errors.NO_LEADER.message)
    response.errors.extend(apply["alarms"])
    response.errors.extend(filter(None, storage_errors(raft, apply)))
    return response.SerializeToString()


def _keyspace_status(member_status: bytes, description: bytes) -> bytes:
    response, keyspace = StatusResponse.FromString(member_status), Description.FromString(description)
    response.header.revision = keyspace.header.revision
    response.dbSize = response.dbSizeInUse = max(1, keyspace.used_bytes)  # etcdctl divides by it
    response.dbSizeQuota = keyspace.quota_bytes or -1
    response.errors[:] = [] if response.leader else [errors.NO_LEADER.message]
    response.errors.extend(map(_alarm_text, keyspace.alarms))
    return response.SerializeToString()


def _alarm_text(alarm: AlarmMember) -> str:
    """Protobuf's text format, which omits fields that are 0. Its library would slow down every start."""
    name = AlarmType.Name(alarm.alarm) if alarm.alarm in AlarmType.values() else alarm.alarm
    return " ".join([f"memberID:{alarm.memberID}"] * bool(alarm.memberID) + [f"alarm:{name}"] * bool(alarm.alarm))


def parse_target_version(version: str) -> str | None:
    """Normalizes a version to MAJOR.MINOR.0; None if it is invalid."""
    match = VERSION.fullmatch(version)
    return f"{match[1].lstrip('0') or 0}.{match[2].lstrip('0') or 0}.0" if match else None


def downgrade_handler(member: Member) -> Handler:
    """Downgrade: apply serves VALIDATE, while ENABLE and CANCEL go through the Raft log (MA26 to MA32)."""

    def downgrade(call: ServerCall, caller: Caller, message: bytes, request: DowngradeRequest) -> None:
        if request.action == DowngradeRequest.CANCEL:
            member.calls.propose(call, Op.DOWNGRADE, message, caller.user)
            return
        if request.action not in (DowngradeRequest.VALIDATE, DowngradeRequest.ENABLE):
            call.fail(*UNKNOWN_METHOD)
            return
        target = parse_target_version(request.version)
        if target is None:
            call.fail(*errors.WRONG_DOWNGRADE_VERSION_FORMAT)
            return
        request.version = target
        body = request.SerializeToString()
        if request.action == DowngradeRequest.ENABLE:
            member.calls.propose(call, Op.DOWNGRADE, body, caller.user)
        else:
            member.calls.read(call, Op.DOWNGRADE_VALIDATE, body, LINEARIZABLE, caller.user)

    return parsing(DowngradeRequest, downgrade)
