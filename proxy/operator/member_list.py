"""Serves MemberList with addresses of proxies (PX1).

Many clients replace their endpoints with this list. So it must keep their way to fail over, and must not lead them to
another tenant.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, Final

from kvorum.base.net.urls import parse_host_port, split_host_port
from kvorum.base.protocol.methods import MEMBER_LIST
from kvorum.base.upstream.interfaces import UnaryTransport
from kvorum.base.upstream.replies import parsing_callback
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import UnaryHandler
from kvorum.pb.rpc_pb2 import Member, MemberListResponse
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward.calls import with_admission
from kvorum.proxy.operator.registration import Registry
from kvorum.proxy.operator.siblings import Siblings
from kvorum.proxy.settings.config import DEFAULT_ADDRESS, ProxyConfig
from kvorum.server.json_api.call import JsonHead

_SCHEMES: Final = {b"http": "http", b"https": "https"}


class MemberList:
    """A member checks the login and supplies the header."""

    def __init__(self, config: ProxyConfig, name: str, registry: Registry | None, siblings: Siblings | None) -> None:
        self._scheme = "http" if config.listen_tls is None else "https"
        self._self = Member(name=name, clientURLs=[config.client_url])
        self._is_explicit = config.has_explicit_url
        self._keeps_bare_addresses = config.keeps_bare_addresses
        self._port = config.listen_addr.rpartition(":")[2]
        self._registry, self._siblings = registry, siblings

    def handler(self, upstream: UnaryTransport, callers: Callers) -> UnaryHandler:
        """The handler for the callers of one keyspace."""

        def serve(call: ServerCall, head: Any, message: bytes, caller: Caller, *_admitted: object) -> None:
            def tenant_at(authority: str) -> object:
                return callers.tenant_at(call.peer, _with_authority(head, authority))

            def reply(listed: MemberListResponse) -> None:
                is_http = isinstance(head, JsonHead)
                scheme = None if is_http else _SCHEMES.get(head.scheme)
                members = self.members(head.authority, tenant_at, is_http=is_http, scheme=scheme)
                call.reply(MemberListResponse(header=listed.header, members=members).SerializeToString())

            def on_listed(code: int, text: str, listed: MemberListResponse) -> None:
                if code:
                    call.fail(code, text)
                elif self._siblings is None:
                    reply(listed)
                else:
                    self._siblings.when_current(partial(reply, listed), head.timeout_s)

            done = parsing_callback(MemberListResponse, on_listed)
            upstream.call(MEMBER_LIST, message, done, caller.metadata, head.timeout_s)

        return with_admission(callers, MEMBER_LIST, serve)

    def members(
        self, authority: str, tenant_at: Callable[[str], object], *, is_http: bool, scheme: str | None = None
    ) -> list[Member]:
        """Returns the list for a client that has dialed `authority`, with `scheme` if that is known.

        If no other address leads to its tenant, the client stays at the one that it has dialed.
        """
        # HTTP has default ports. A gRPC client that sends none has omitted it, or has overridden the authority.
        is_complete = is_http or split_host_port(authority) is not None
        address = authority if is_complete else f"{authority}:{self._port}"
        dialed = Member(name=self._self.name, clientURLs=[address]) if _is_address(address) else self._self
        if self._is_explicit:
            members = (self._registry.members if self._registry is not None else []) or [self._self]
            members = [member for member in members if not (is_http and _address_of(member) == DEFAULT_ADDRESS)]
        else:
            members = self._alternatives(dialed, is_certain=is_complete)
        tenant = tenant_at(authority)
        members = [member for member in members if tenant_at(_address_of(member)) is tenant] or [dialed]
        if self._keeps_bare_addresses and not is_http:
            return members
        return [_with_scheme(member, scheme or self._scheme) for member in members]

    def _alternatives(self, dialed: Member, *, is_certain: bool) -> list[Member]:
        """Returns all proxies if the client has dialed one of them, by any of its names.

        That need not be this one: older Go clients send their first endpoint as the authority to all proxies.
        """
        siblings = self._siblings
        others = siblings.members if siblings else []
        address, proxies = _address_of(dialed).lower(), [self._self, *others]
        if any(address == _address_of(member).lower() for member in proxies):
            return proxies
        if siblings and address in siblings.aliases:
            return [dialed, *others]
        if siblings and (named := siblings.member_with_alias(address)):
            named_as_dialed = Member(name=named.name, clientURLs=dialed.clientURLs)
            return [named_as_dialed if member == named else member for member in proxies]
        return [dialed] if is_certain else [dialed, *proxies]  # a gateway or load balancer fails over by itself


def _with_scheme(member: Member, scheme: str) -> Member:
    url = member.clientURLs[0]
    return member if "://" in url else Member(name=member.name, clientURLs=[f"{scheme}://{url}"])


def _address_of(member: Member) -> str:
    return member.clientURLs[0].rpartition("://")[2].rstrip("/")


def _is_address(text: str) -> bool:
    try:
        return bool(parse_host_port(text, 1))
    except ValueError:
        return False


def _with_authority(head: Any, authority: str) -> Any:
    if isinstance(head, JsonHead):
        return head._replace(authority=authority)
    head = copy(head)
    head.authority = authority
    return head
