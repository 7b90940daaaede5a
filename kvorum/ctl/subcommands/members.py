"""`kvorumctl member`: list, add, remove, update and promote cluster members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.cli.flags import UINT64_MAX, read_int
from kvorum.cli.go_json import message
from kvorum.cli.quoting import quoted
from kvorum.ctl.session import Session
from kvorum.ctl.text.printers import fields_header, truth
from kvorum.pb.plain import Member, MemberListRequest, MemberListResponse
from kvorum.urls import parse_url

if TYPE_CHECKING:
    from kvorum.pb.rpc_pb2 import MemberAddResponse


def member_id(call: Invocation) -> int:
    """Parse the only argument as a hexadecimal member ID. Raises CommandFailed."""
    if len(call.given.arguments) != 1:
        raise CommandFailed("member ID is not provided", EXIT_BAD_ARGUMENTS)
    try:
        return read_int(call.given.arguments[0], 0, UINT64_MAX, "ParseUint", 16)
    except ValueError as error:
        raise CommandFailed(f"bad member ID arg ({error}), expecting ID in Hex", EXIT_BAD_ARGUMENTS) from None


def peer_urls(call: Invocation) -> list[str]:
    """Parse --peer-urls. Raises CommandFailed with the Go client's error for an invalid URL."""
    if not call.given["peer-urls"]:
        raise CommandFailed("member peer urls not provided", EXIT_BAD_ARGUMENTS)
    urls: list[str] = call.given["peer-urls"].split(",")
    try:
        for url in urls:
            parse_url(url)
    except ValueError as error:
        raise CommandFailed(str(error)) from None
    return urls


def hex_ids(value: Any) -> dict[str, Any] | None:
    """Render cluster and member IDs as hexadecimal strings, for --hex."""
    kind = type(value).__name__  # a protobuf or a plain message
    if kind == "ResponseHeader":
        own = {"cluster_id": f"{value.cluster_id:x}", "member_id": f"{value.member_id:x}"}
        return own | {name: item for name, item in message(value).items() if name not in own}
    if kind == "Member":
        return {"ID": f"{value.ID:x}"} | {name: item for name, item in message(value).items() if name != "ID"}
    return None


def members(call: Invocation) -> None:
    """Runs `member list`."""
    consistency = call.given["consistency"]
    if consistency not in ("l", "s"):
        raise CommandFailed(f"unknown consistency flag {quoted(consistency)}", EXIT_BAD_FORMAT)
    session = Session(call)
    reply: MemberListResponse = session.ask(MemberListRequest(linearizable=consistency == "l"))
    rows = [
        (
            f"{member.ID:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peerURLs),
            ",".join(member.clientURLs),
            truth(member.isLearner),
        )
        for member in reply.members
    ]
    session.show(
        reply,
        lambda: "".join(", ".join(row) + "\n" for row in rows),
        table=(("ID", "status", "name", "peer addrs", "client addrs", "is learner"), rows),
        fields=lambda: (
            fields_header(reply.header, session.style) + "".join(_fields(session, one) for one in reply.members)
        ),
        members=hex_ids if session.style.hex else None,
    )


def _fields(session: Session, member: Member) -> str:
    peers = "".join(f'"PeerURL" : {quoted(url)}\n' for url in member.peerURLs)
    clients = "".join(f'"ClientURL" : {quoted(url)}\n' for url in member.clientURLs)
    named = f'"ID" : {session.style.id(member.ID)}\n"Name" : {quoted(member.name)}\n'
    return f'{named}{peers}{clients}"IsLearner" : {truth(member.isLearner)}\n\n'


def add(call: Invocation) -> None:
    """Runs `member add`."""
    from kvorum.pb.rpc_pb2 import MemberAddRequest

    arguments = call.given.arguments
    if not arguments:
        raise CommandFailed("member name not provided", EXIT_BAD_ARGUMENTS)
    if len(arguments) > 1:
        meant = [f", did you mean --peer-urls={one}" for one in arguments if one.startswith("http")]
        raise CommandFailed("too many arguments" + "".join(meant), EXIT_BAD_ARGUMENTS)
    urls = peer_urls(call)
    name, learner = arguments[0], call.given["learner"]
    session = Session(call)
    reply: MemberAddResponse = session.ask(MemberAddRequest(peerURLs=urls, isLearner=learner))

    def simple() -> str:
        added = f"Member {reply.member.ID:16x} added {'as learner ' if learner else ''}to cluster"
        cluster = [
            f"{name if member.ID == reply.member.ID else member.name}={url}"
            for member in reply.members
            for url in member.peerURLs
        ]
        return (
            f"{added} {reply.header.cluster_id:16x}\n\n"
            f'ETCD_NAME="{name}"\n'
            f'ETCD_INITIAL_CLUSTER="{",".join(cluster)}"\n'
            f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{",".join(urls)}"\n'
            'ETCD_INITIAL_CLUSTER_STATE="existing"\n'
        )

    session.show(reply, simple, members=hex_ids if session.style.hex else None)


def _change(call: Invocation, request: Any, done: str) -> None:
    session = Session(call)
    reply = session.ask(request)
    session.show(
        reply,
        lambda: f"Member {request.ID:16x} {done} cluster {reply.header.cluster_id:16x}\n",
        members=hex_ids if session.style.hex else None,
    )


def remove(call: Invocation) -> None:
    """Runs `member remove`."""
    from kvorum.pb.rpc_pb2 import MemberRemoveRequest

    _change(call, MemberRemoveRequest(ID=member_id(call)), "removed from")


def update(call: Invocation) -> None:
    """Runs `member update`."""
    from kvorum.pb.rpc_pb2 import MemberUpdateRequest

    _change(call, MemberUpdateRequest(ID=member_id(call), peerURLs=peer_urls(call)), "updated in")


def promote(call: Invocation) -> None:
    """Runs `member promote`."""
    from kvorum.pb.rpc_pb2 import MemberPromoteRequest

    _change(call, MemberPromoteRequest(ID=member_id(call)), "promoted in")
