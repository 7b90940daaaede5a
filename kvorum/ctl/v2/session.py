"""The context of a v2 command: settings from flags and variables, and a client for the cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import cache, cached_property, partial
from typing import Final, NamedTuple

from kvorum.cli.commands import EXIT_FAILED, CommandFailed, Invocation, reason
from kvorum.cli.flags import ParsedFlags
from kvorum.ctl.settings import PREFIXES, Tls, User
from kvorum.ctl.text.stdin import ask
from kvorum.ctl.v2.client import Access, Client, Endpoint, Request, Unavailable, endpoint, tls_context
from kvorum.ctl.v2.commands import DEFAULT_ENDPOINTS, FORMATS
from kvorum.ctl.v2.responses import V2Error, field, items, strings

EXIT_NO_CONNECTION: Final = 2
EXIT_SERVER_ERROR: Final = 4

PREFIX: Final = "Error:  "
"""The v2 etcdctl prints this before errors of keys and connections, but not before the others."""

_ENDPOINT_FLAGS: Final = ("endpoints", "endpoint", "peers")


def setting(given: ParsedFlags, environment: Mapping[str, str], *names: str) -> str:
    """The first of these flags that is set, or else the first of their variables; empty if there is none."""
    if flags := [given[name] for name in names if name in given.changed]:
        return next(filter(None, flags), "")
    variables = [prefix + name.upper().replace("-", "_") for prefix in PREFIXES for name in names]
    return next(filter(None, map(environment.get, variables)), "")


class Member(NamedTuple):
    """An entry of /v2/members."""

    id: str
    name: str
    peer_urls: list[str]
    client_urls: list[str]


def members(client: Client) -> list[Member]:
    """Raises V2Error."""
    return [
        Member(field(one, "id", ""), field(one, "name", ""), strings(one, "peerURLs"), strings(one, "clientURLs"))
        for one in items(client.send(Request("GET", "/v2/members")).checked(), "members")
    ]


class Session:
    """The context of one running command. It sends no request before `client` is used."""

    def __init__(self, call: Invocation) -> None:
        self.name = call.command.name
        self.given = call.given
        self.arguments = call.given.arguments
        self.format: str = self.given["output"]
        if self.format not in FORMATS:
            raise CommandFailed(f"Unsupported output format: {self.format}")
        self._setting = partial(setting, self.given, os.environ)

    @cached_property
    def access(self) -> Access:
        """Prompts for a missing password. Raises CommandFailed."""
        tls = Tls(self._setting("ca-file"), self._setting("cert-file"), self._setting("key-file"), verify=True)
        if bool(tls.certificate) != bool(tls.key):
            raise CommandFailed("--cert-file and --key-file must both be present or both absent")
        context, has_tls = cache(partial(tls_context, tls)), bool(tls.ca or tls.certificate)
        urls, server_name = self._urls()
        try:
            endpoints = tuple(endpoint(url, has_tls) for url in urls)
            if has_tls:
                context()
        except ValueError as error:
            raise CommandFailed(str(error)) from None
        except OSError as error:
            raise CommandFailed("open " * bool(error.filename) + reason(error)) from None
        if not endpoints:
            raise CommandFailed("client: no endpoints available")
        name, colon, password = self._setting("username").partition(":")
        user = User(name, password if colon else ask("Password: ")) if name else None
        each_s, total_s = (max(0, self.given[flag]) / 1e9 or None for flag in ("timeout", "total-timeout"))
        trace = self._trace if self.given["debug"] else None
        return Access(endpoints, context, user, each_s, each_s, total_s, server_name, trace=trace)

    def _urls(self) -> tuple[tuple[str, ...], str]:
        """Also the name that certificates must have, if any: SRV records can be forged."""
        has_flag = any(name in self.given.changed for name in _ENDPOINT_FLAGS)
        if domain := setting(self.given, {} if has_flag else os.environ, "discovery-srv"):
            from kvorum.ctl.session import discovered

            insecure = str(self._setting("insecure-discovery")).lower() not in ("", "0", "f", "false")
            if found := discovered(domain, self._setting("discovery-srv-name"), insecure):
                return found, "" if insecure else domain
        urls = self._setting(*_ENDPOINT_FLAGS) or ("" if domain else DEFAULT_ENDPOINTS)
        return tuple(url.strip() for url in urls.split(",") if url.strip()), ""

    @cached_property
    def client(self) -> Client:
        """A client for the advertised client URLs, or with --no-sync for the given ones. Raises CommandFailed."""
        client = Client(self.access)
        if not self.given["no-sync"]:
            self._trace(f"start to sync cluster using endpoints({_joined(client.endpoints)})")
            try:
                advertised = [endpoint(url) for member in members(client) for url in member.client_urls]
            except (V2Error, ValueError) as error:
                if isinstance(error, Unavailable) and not error.was_rejected:
                    raise CommandFailed(f"{PREFIX}{error}", EXIT_NO_CONNECTION) from None
                # A discovery service has keys but no members. If the cause persists, the command's request reports it.
                self._trace(f"keeping the given endpoints: {error}")
            else:
                # A write is not repeated, so it should go to the member that has just responded.
                responded = client.endpoints[0].address
                client.endpoints = sorted(advertised, key=lambda one: one.address != responded) or client.endpoints
                self._trace(f"got endpoints({_joined(client.endpoints)}) after sync")
        self._trace(f"Cluster-Endpoints: {_joined(client.endpoints, ', ')}")
        return client

    def _trace(self, text: str) -> None:
        if self.given["debug"]:
            print(text, file=sys.stderr)

    def exactly(self, count: int, complaint: str = "No arguments accepted") -> list[str]:
        """The arguments. Raises CommandFailed unless there are that many."""
        if len(self.arguments) != count:
            raise CommandFailed(complaint)
        return self.arguments


def _joined(endpoints: list[Endpoint], separator: str = ",") -> str:
    return separator.join(one.url for one in endpoints)


def write(text: str) -> None:
    """Writes to standard output at once, without translating line ends."""
    sys.stdout.buffer.write(text.encode("utf-8", "surrogateescape"))
    sys.stdout.buffer.flush()


Body = Callable[[Session], int | None]


def _command(prefix: str, code: int, body: Body) -> Callable[[Invocation], int | None]:
    def run(call: Invocation) -> int | None:
        try:
            return body(Session(call))
        except V2Error as error:
            raise CommandFailed(f"{prefix}{error}", code, error.hint) from None

    return run


keys_command: Final = partial(_command, PREFIX, EXIT_SERVER_ERROR)
admin_command: Final = partial(_command, "", EXIT_FAILED)
"""Decorators that make a command of a function. They differ in how a failed request is reported."""
