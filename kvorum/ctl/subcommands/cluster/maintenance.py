"""kvorumctl's maintenance commands: `alarm`, `defrag`, `move-leader` and `downgrade`; also `options`."""

from __future__ import annotations

import sys
import time

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation


def alarms(invocation: Invocation) -> None:
    from kvorum.ctl.session import Session
    from kvorum.ctl.text.printers import fields_header
    from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmResponse, AlarmType

    name = invocation.command.name
    invocation.require_arguments(0, f"alarm {name} command accepts no arguments")
    session = Session(invocation)
    reply: AlarmResponse = session.call(AlarmRequest(action=AlarmRequest.GET))
    if name == "disarm":
        disarmed = AlarmResponse()
        for alarm in reply.alarms:
            request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            disarmed.alarms.extend(session.call(request).alarms)
        reply = disarmed
    alarm_names = [(alarm.memberID, AlarmType.Name(alarm.alarm)) for alarm in reply.alarms]
    session.show(
        reply,
        lambda: "".join(f"memberID:{member} alarm:{kind}\n" for member, kind in alarm_names),
        fields=lambda: (
            fields_header(reply.header, session.style)
            + "".join(
                f'"MemberID" : {session.style.format_id(member)}\n"AlarmType" : {kind}\n\n'
                for member, kind in alarm_names
            )
        ),
    )


def defragment(invocation: Invocation) -> int:
    from kvorum.base.durations import format_duration
    from kvorum.ctl.admin.endpoints import target_endpoints
    from kvorum.ctl.session import LoginRejected, Session
    from kvorum.pb.rpc_pb2 import DefragmentRequest

    session = Session(invocation)
    code = 0
    for endpoint in target_endpoints(session):
        started_at = time.perf_counter_ns()
        try:
            session.call(DefragmentRequest(), endpoint=endpoint)
        except LoginRejected:
            raise
        except CommandFailed as error:
            code = EXIT_FAILED
            took = format_duration(time.perf_counter_ns() - started_at)
            sys.stderr.write(f"Failed to defragment etcd member[{endpoint}]. took {took}. ({error.text})\n")
            sys.stderr.write(error.hint and f"{error.hint}\n")
            continue
        took = format_duration(time.perf_counter_ns() - started_at)
        session.write(f"Finished defragmenting etcd member[{endpoint}]. took {took}\n")
        session.flush()
    return code


def options(invocation: Invocation) -> None:
    from kvorum.base.cli import about

    sys.stdout.write(
        "Global flags. Each has an environment variable, such as KVORUMCTL_ENDPOINTS for --endpoints;"
        " etcdctl's variables (ETCDCTL_ENDPOINTS) also work.\n\n"
    )
    about.options(invocation)


def move_leader(invocation: Invocation) -> None:
    from kvorum.base.cli.flags import UINT64_MAX, parse_int
    from kvorum.ctl.session import LoginRejected, Session
    from kvorum.pb.rpc_pb2 import MoveLeaderRequest, StatusRequest

    (text,) = invocation.require_arguments(1, "move-leader command needs 1 argument")
    try:
        target = parse_int(text, 0, UINT64_MAX, "ParseUint", 16)
    except ValueError as error:
        raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None
    session = Session(invocation)
    last_error: CommandFailed | None = None
    for endpoint in session.endpoints:
        try:
            status = session.call(StatusRequest(), endpoint=endpoint)
        except LoginRejected:
            raise
        except CommandFailed as error:  # another endpoint may be the leader
            last_error = error
            continue
        if status.leader == status.header.member_id:
            break
    else:
        raise last_error or CommandFailed(
            f"no leader endpoint given at [{' '.join(session.endpoints)}]", EXIT_BAD_ARGUMENTS
        )
    reply = session.call(MoveLeaderRequest(targetID=target), endpoint=endpoint)
    session.show(reply, lambda: f"Leadership transferred from {status.leader:x} to {target:x}\n")


def downgrade(invocation: Invocation) -> None:
    from kvorum.ctl.session import Session
    from kvorum.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse

    name = invocation.command.name
    arguments = invocation.flags.arguments
    version = ""
    if name != "cancel":
        if not arguments or not arguments[0]:
            raise CommandFailed("TARGET_VERSION not provided", EXIT_BAD_ARGUMENTS)
        if len(arguments) > 1:
            raise CommandFailed("too many arguments", EXIT_BAD_ARGUMENTS)
        version = arguments[0]
    session = Session(invocation)
    request = DowngradeRequest(action=name.upper(), version=version)
    reply: DowngradeResponse = session.call(request)
    session.show(reply, lambda: f"Downgrade {name} success, cluster version {reply.version}\n")
