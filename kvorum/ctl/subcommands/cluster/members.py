"""`kvorumctl member`: list, add, remove, update and promote cluster members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.base.cli.flags import UINT64_MAX, parse_int
from kvorum.base.cli.go_json import message_to_dict
from kvorum.base.net.urls import parse_url
from kvorum.base.protocol.methods import JOIN_RELEASE
from kvorum.base.quoting import quoted
from kvorum.ctl.session import Session
from kvorum.ctl.text.printers import fields_header, format_bool
from kvorum.pb.plain import Member, MemberListRequest, MemberListResponse

if TYPE_CHECKING:
    from kvorum.pb.rpc_pb2 import MemberAddResponse


def parse_member_id(invocation: Invocation) -> int:
    (text,) = invocation.require_arguments(1, "member ID is not provided")
    try:
        return parse_int(text, 0, UINT64_MAX, "ParseUint", 16)
    except ValueError as error:
        raise CommandFailed(f"bad member ID arg ({error}), expecting ID in Hex", EXIT_BAD_ARGUMENTS) from None


def parse_peer_urls(invocation: Invocation) -> list[str]:
    """Parse --peer-urls. Raises CommandFailed with the Go client's error for an invalid URL."""
    if not invocation.flags["peer-urls"]:
        raise CommandFailed("member peer urls not provided", EXIT_BAD_ARGUMENTS)
    urls: list[str] = invocation.flags["peer-urls"].split(",")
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
        ids = {"cluster_id": f"{value.cluster_id:x}", "member_id": f"{value.member_id:x}"}
        return ids | {name: item for name, item in message_to_dict(value).items() if name not in ids}
    if kind == "Member":
        return {"ID": f"{value.ID:x}"} | {name: item for name, item in message_to_dict(value).items() if name != "ID"}
    return None


def members(invocation: Invocation) -> None:
    consistency = invocation.flags["consistency"]
    if consistency not in ("l", "s"):
        raise CommandFailed(f"unknown consistency flag {quoted(consistency)}", EXIT_BAD_FORMAT)
    session = Session(invocation)
    reply: MemberListResponse = session.call(MemberListRequest(linearizable=consistency == "l"))
    rows = [
        (
            f"{member.ID:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peerURLs),
            ",".join(member.clientURLs),
            format_bool(member.isLearner),
        )
        for member in reply.members
    ]
    session.show(
        reply,
        lambda: "".join(", ".join(row) + "\n" for row in rows),
        table=(("ID", "status", "name", "peer addrs", "client addrs", "is learner"), rows),
        fields=lambda: (
            fields_header(reply.header, session.style) + "".join(_fields(session, member) for member in reply.members)
        ),
        json_overrides=hex_ids if session.style.hex else None,
    )


def _fields(session: Session, member: Member) -> str:
    peers = "".join(f'"PeerURL" : {quoted(url)}\n' for url in member.peerURLs)
    clients = "".join(f'"ClientURL" : {quoted(url)}\n' for url in member.clientURLs)
    identity = f'"ID" : {session.style.format_id(member.ID)}\n"Name" : {quoted(member.name)}\n'
    return f'{identity}{peers}{clients}"IsLearner" : {format_bool(member.isLearner)}\n\n'


def add(invocation: Invocation) -> None:
    from kvorum.pb.rpc_pb2 import MemberAddRequest

    arguments = invocation.flags.arguments
    if not arguments:
        raise CommandFailed("member name not provided", EXIT_BAD_ARGUMENTS)
    if len(arguments) > 1:
        suggestions = [
            f", did you mean --peer-urls={argument}" for argument in arguments if argument.startswith("http")
        ]
        raise CommandFailed("too many arguments" + "".join(suggestions), EXIT_BAD_ARGUMENTS)
    urls = parse_peer_urls(invocation)
    name, learner = arguments[0], invocation.flags["learner"]
    session = Session(invocation)
    reply: MemberAddResponse = session.call(MemberAddRequest(peerURLs=urls, isLearner=learner))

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

    session.show(reply, simple, json_overrides=hex_ids if session.style.hex else None)


def _send_and_print(invocation: Invocation, request: Any, action_text: str, method: Any = None) -> None:
    session = Session(invocation)
    reply = session.call(request, method=method)
    session.show(
        reply,
        lambda: f"Member {request.ID:16x} {action_text} cluster {reply.header.cluster_id:16x}\n",
        json_overrides=hex_ids if session.style.hex else None,
    )


def remove(invocation: Invocation) -> None:
    from kvorum.client import api

    method = api.MEMBER_REMOVE._replace(path=JOIN_RELEASE) if invocation.flags["may-rejoin"] else api.MEMBER_REMOVE
    _send_and_print(invocation, method.request(ID=parse_member_id(invocation)), "removed from", method)


def update(invocation: Invocation) -> None:
    from kvorum.pb.rpc_pb2 import MemberUpdateRequest

    _send_and_print(
        invocation,
        MemberUpdateRequest(ID=parse_member_id(invocation), peerURLs=parse_peer_urls(invocation)),
        "updated in",
    )


def promote(invocation: Invocation) -> None:
    from kvorum.pb.rpc_pb2 import MemberPromoteRequest

    _send_and_print(invocation, MemberPromoteRequest(ID=parse_member_id(invocation)), "promoted in")
