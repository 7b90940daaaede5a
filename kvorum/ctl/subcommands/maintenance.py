"""kvorumctl's maintenance commands: `alarm`, `defrag`, `move-leader` and `downgrade`; also `options`."""

from __future__ import annotations

import sys
import time

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation


def alarms(call: Invocation) -> None:
    """Runs `alarm list`."""
    _alarms(call, "list", disarm=False)


def disarm(call: Invocation) -> None:
    """Runs `alarm disarm`."""
    _alarms(call, "disarm", disarm=True)


def _alarms(call: Invocation, name: str, disarm: bool) -> None:
    from kvorum.ctl.session import Session
    from kvorum.ctl.text.printers import fields_header
    from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmResponse, AlarmType

    if call.given.arguments:
        raise CommandFailed(f"alarm {name} command accepts no arguments", EXIT_BAD_ARGUMENTS)
    session = Session(call)
    reply: AlarmResponse = session.ask(AlarmRequest(action=AlarmRequest.GET))
    if disarm:
        ended = AlarmResponse()
        for alarm in reply.alarms:
            request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            ended.alarms.extend(session.ask(request).alarms)
        reply = ended
    named = [(alarm.memberID, AlarmType.Name(alarm.alarm)) for alarm in reply.alarms]
    session.show(
        reply,
        lambda: "".join(f"memberID:{member} alarm:{kind}\n" for member, kind in named),
        fields=lambda: (
            fields_header(reply.header, session.style)
            + "".join(f'"MemberID" : {session.style.id(member)}\n"AlarmType" : {kind}\n\n' for member, kind in named)
        ),
    )


def defragment(call: Invocation) -> int:
    """Runs `defrag`."""
    from kvorum.ctl.session import LoginRefused, Session
    from kvorum.ctl.subcommands.endpoints import targets
    from kvorum.durations import format_duration
    from kvorum.pb.rpc_pb2 import DefragmentRequest

    session = Session(call)
    code = 0
    for endpoint in targets(session):
        began = time.perf_counter_ns()
        try:
            session.ask(DefragmentRequest(), endpoint=endpoint)
        except LoginRefused:
            raise
        except CommandFailed as error:
            code = EXIT_FAILED
            took = format_duration(time.perf_counter_ns() - began)
            sys.stderr.write(f"Failed to defragment etcd member[{endpoint}]. took {took}. ({error.text})\n")
            continue
        took = format_duration(time.perf_counter_ns() - began)
        session.write(f"Finished defragmenting etcd member[{endpoint}]. took {took}\n")
        session.flush()
    return code


def options(call: Invocation) -> None:
    """Runs `options`."""
    from kvorum.cli import about

    sys.stdout.write(
        "Global flags. Each has an environment variable, such as KVORUMCTL_ENDPOINTS for --endpoints;"
        " etcdctl's variables (ETCDCTL_ENDPOINTS) also work.\n\n"
    )
    about.options(call)


def move_leader(call: Invocation) -> None:
    """Runs `move-leader`."""
    from kvorum.cli.flags import UINT64_MAX, read_int
    from kvorum.ctl.session import LoginRefused, Session
    from kvorum.pb.rpc_pb2 import MoveLeaderRequest, StatusRequest

    if len(call.given.arguments) != 1:
        raise CommandFailed("move-leader command needs 1 argument", EXIT_BAD_ARGUMENTS)
    try:
        target = read_int(call.given.arguments[0], 0, UINT64_MAX, "ParseUint", 16)
    except ValueError as error:
        raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None
    session = Session(call)
    lost: CommandFailed | None = None
    for endpoint in session.endpoints:
        try:
            status = session.ask(StatusRequest(), endpoint=endpoint)
        except LoginRefused:
            raise
        except CommandFailed as error:  # another endpoint may be the leader
            lost = error
            continue
        if status.leader == status.header.member_id:
            break
    else:
        raise lost or CommandFailed(f"no leader endpoint given at [{' '.join(session.endpoints)}]", EXIT_BAD_ARGUMENTS)
    reply = session.ask(MoveLeaderRequest(targetID=target), endpoint=endpoint)
    session.show(reply, lambda: f"Leadership transferred from {status.leader:x} to {target:x}\n")


def downgrade_validate(call: Invocation) -> None:
    """Runs `downgrade validate`."""
    _downgrade(call, "validate")


def downgrade_enable(call: Invocation) -> None:
    """Runs `downgrade enable`."""
    _downgrade(call, "enable")


def downgrade_cancel(call: Invocation) -> None:
    """Runs `downgrade cancel`."""
    _downgrade(call, "cancel")


def _downgrade(call: Invocation, name: str) -> None:
    from kvorum.ctl.session import Session
    from kvorum.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse

    arguments = call.given.arguments
    version = ""
    if name != "cancel":
        if not arguments or not arguments[0]:
            raise CommandFailed("TARGET_VERSION not provided", EXIT_BAD_ARGUMENTS)
        if len(arguments) > 1:
            raise CommandFailed("too many arguments", EXIT_BAD_ARGUMENTS)
        version = arguments[0]
    session = Session(call)
    request = DowngradeRequest(action=name.upper(), version=version)
    reply: DowngradeResponse = session.ask(request)
    session.show(reply, lambda: f"Downgrade {name} success, cluster version {reply.version}\n")
