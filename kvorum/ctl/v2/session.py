"""The context of a v2 command: settings from flags and variables, and a client for the cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import cache, cached_property, partial
from typing import Final, NamedTuple

from kvorum.base.cli.client_variables import PREFIXES
from kvorum.base.cli.commands import EXIT_FAILED, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.flags import ParsedFlags
from kvorum.ctl.settings import Tls, User, reject_keyspace
from kvorum.ctl.text.stdin import prompt_password
from kvorum.ctl.tls_hints import register_cluster, tls_hint, warn_of_certificate
from kvorum.ctl.v2.commands import DEFAULT_ENDPOINTS, FORMATS
from kvorum.tools.v2_client.client import (
    Client,
    ClientSettings,
    Endpoint,
    Request,
    Unavailable,
    parse_url_endpoint,
    tls_context,
)
from kvorum.tools.v2_client.responses import V2Error, json_field, json_list, json_strings

EXIT_NO_CONNECTION: Final = 2
EXIT_SERVER_ERROR: Final = 4

ERROR_PREFIX: Final = "Error:  "
"""The v2 etcdctl prints this before errors of keys and connections, but not before the others."""

_ENDPOINT_FLAGS: Final = ("endpoints", "endpoint", "peers")


def flag_or_env(parsed: ParsedFlags, environment: Mapping[str, str], *names: str) -> str:
    """The first of these flags that is set, or else the first of their variables; empty if there is none."""
    if values := [parsed[name] for name in names if name in parsed.changed]:
        return next(filter(None, values), "")
    variables = [prefix + name.upper().replace("-", "_") for prefix in PREFIXES for name in names]
    return next(filter(None, map(environment.get, variables)), "")


class Member(NamedTuple):
    id: str
    name: str
    peer_urls: list[str]
    client_urls: list[str]


def list_members(client: Client) -> list[Member]:
    """Raises V2Error."""
    return [
        Member(
            json_field(item, "id", ""),
            json_field(item, "name", ""),
            json_strings(item, "peerURLs"),
            json_strings(item, "clientURLs"),
        )
        for item in json_list(client.send(Request("GET", "/v2/members")).json_or_raise(), "members")
    ]


class Session:
    """The context of one running command. It sends no request before `client` is used."""

    def __init__(self, invocation: Invocation) -> None:
        self.name = invocation.command.name
        self.flags = invocation.flags
        self.arguments = invocation.flags.arguments
        self.format: str = self.flags["output"]
        if self.format not in FORMATS:
            raise CommandFailed(f"Unsupported output format: {self.format}")
        self._setting = partial(flag_or_env, self.flags, os.environ)

    @cached_property
    def client_settings(self) -> ClientSettings:
        """Prompts for a missing password. Raises CommandFailed."""
        tls = Tls(self._setting("ca-file"), self._setting("cert-file"), self._setting("key-file"), verify=True)
        if bool(tls.certificate) != bool(tls.key):
            raise CommandFailed("--cert-file and --key-file must both be present or both absent")
        context, has_tls = cache(partial(tls_context, tls)), bool(tls.ca or tls.certificate)
        urls, server_name = self._urls()
        register_cluster(urls, tls if has_tls else None)
        try:
            endpoints = tuple(parse_url_endpoint(url, has_tls) for url in urls)
            if has_tls:
                context()
                warn_of_certificate(tls.ca, tls.certificate, tls.key)
        except ValueError as error:
            raise CommandFailed(str(error)) from None
        except OSError as error:
            text = format_os_error(error)
            raise CommandFailed(f"open {text}" if error.filename else text) from None
        if not endpoints:
            raise CommandFailed("client: no endpoints available")
        name, colon, password = self._setting("username").partition(":")
        user = User(name, password if colon else prompt_password("Password: ")) if name else None
        endpoint_timeout_s, total_s = (max(0, self.flags[flag]) / 1e9 or None for flag in ("timeout", "total-timeout"))
        trace = self._trace if self.flags["debug"] else None
        return ClientSettings(
            endpoints, context, user, endpoint_timeout_s, endpoint_timeout_s, total_s, server_name, trace=trace
        )

    def _urls(self) -> tuple[tuple[str, ...], str]:
        """Returns the endpoints, and the name that their certificates must have, if any: SRV records can be forged."""
        has_flag = any(name in self.flags.changed for name in _ENDPOINT_FLAGS)
        if domain := flag_or_env(self.flags, {} if has_flag else os.environ, "discovery-srv"):
            from kvorum.ctl.session import discover_endpoints

            insecure = str(self._setting("insecure-discovery")).lower() not in ("", "0", "f", "false")
            suffix = self._setting("discovery-srv-name")
            if srv_urls := discover_endpoints(domain, suffix, insecure, allows_other_domains=True):
                return srv_urls, "" if insecure else domain
        urls = self._setting(*_ENDPOINT_FLAGS) or ("" if domain else DEFAULT_ENDPOINTS)
        return tuple(url.strip() for url in urls.split(",") if url.strip()), ""

    @cached_property
    def client(self) -> Client:
        """A client for the advertised client URLs, or with --no-sync for the given ones. Raises CommandFailed."""
        client = Client(self.client_settings)
        if not self.flags["no-sync"]:
            self._trace(f"start to sync cluster using endpoints({_join_urls(client.endpoints)})")
            try:
                advertised = [parse_url_endpoint(url) for member in list_members(client) for url in member.client_urls]
            except (V2Error, ValueError) as error:
                if isinstance(error, Unavailable) and not error.was_rejected:
                    raise CommandFailed(f"{ERROR_PREFIX}{error}", EXIT_NO_CONNECTION, _hint(error)) from None
                # A discovery service has keys but no members. If the cause persists, the command's request reports it.
                self._trace(f"keeping the given endpoints: {error}")
            else:
                if self.client_settings.user and all(item.secure for item in client.endpoints):
                    advertised = [item for item in advertised if item.secure]  # The password needs TLS there too.
                # A write is not repeated, so it should go to the member that has just responded.
                responded = client.endpoints[0].address
                client.endpoints = sorted(advertised, key=lambda item: item.address != responded) or client.endpoints
                self._trace(f"got endpoints({_join_urls(client.endpoints)}) after sync")
        self._trace(f"Cluster-Endpoints: {_join_urls(client.endpoints, ', ')}")
        return client

    def _trace(self, text: str) -> None:
        if self.flags["debug"]:
            print(text, file=sys.stderr)

    def require_arguments(self, count: int, usage_error: str = "No arguments accepted") -> list[str]:
        if len(self.arguments) != count:
            raise CommandFailed(usage_error)
        return self.arguments


def _hint(error: V2Error) -> str:
    reasons = " ".join(error.reasons) if isinstance(error, Unavailable) else ""
    reasons = reasons.replace("unexpected EOF", "")  # a truncated response shows that the connection has worked
    return f"{tls_hint(reasons, flags=('ca-file', 'cert-file', 'key-file'))} {error.hint}".strip()


def _join_urls(endpoints: list[Endpoint], separator: str = ",") -> str:
    return separator.join(item.url for item in endpoints)


def write(text: str) -> None:
    """Writes to standard output at once, without translating line ends."""
    sys.stdout.buffer.write(text.encode("utf-8", "surrogateescape"))
    sys.stdout.buffer.flush()


Body = Callable[[Session], int | None]


def _command(prefix: str, code: int, body: Body) -> Callable[[Invocation], int | None]:
    def run(invocation: Invocation) -> int | None:
        reject_keyspace(invocation.flags, "only the default keyspace has v2 keys", is_harmless=True)
        try:
            return body(Session(invocation))
        except V2Error as error:
            raise CommandFailed(f"{prefix}{error}", code, _hint(error)) from None

    return run


keys_command: Final = partial(_command, ERROR_PREFIX, EXIT_SERVER_ERROR)
admin_command: Final = partial(_command, "", EXIT_FAILED)
"""Decorators that wrap a function as a command. They differ in how a failed request is reported."""
