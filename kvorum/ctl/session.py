"""The context of a kvorumctl command: its settings, cluster connection and output format."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, EXIT_FAILED, CommandFailed, Invocation, flags_of
from kvorum.cli.go_json import Members, dumps
from kvorum.cli.terminal import has_colours
from kvorum.ctl.commands import ALL_FORMATS, GLOBAL
from kvorum.ctl.operator_commands import OTHER_CLUSTER
from kvorum.ctl.settings import (
    EXIT_NO_LOGIN,
    TIME_OUT,
    Tls,
    User,
    apply_environment,
    say_settings,
    tls_of,
    user_from,
    user_of,
)
from kvorum.ctl.text.printers import Style, fields_header

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum import AsyncClient, Client, EtcdError
    from kvorum.wire.limits import ClientLimits

C = TypeVar("C")

REQUEST_BYTES: Final = 2 * 1024 * 1024
REPLY_BYTES: Final = 2**31 - 1
"""Default message size limits."""

PING_INTERVAL_MIN_S: Final = 10.0
PING_TIMEOUT_S: Final = 20.0
"""grpc-go's minimum ping interval and default ping timeout."""


class LoginRefused(CommandFailed):
    """Authentication failed, so no other request can succeed."""

    def __init__(self, text: str) -> None:
        super().__init__(text, EXIT_NO_LOGIN)


class Session:
    """The context of one running command. It sends no request before `client` is used."""

    def __init__(self, call: Invocation, *, patient: bool = False) -> None:
        """`patient` disables the timeout unless --command-timeout is set explicitly."""
        self.given = call.given
        self.command = call.command
        flags = flags_of(call.path[:-1]) + [flag for flag in OTHER_CLUSTER if flag.name in call.given.flags]
        for warning in apply_environment(self.given, flags, os.environ):
            sys.stderr.write(f"Warning: {warning}\n")
        self.format: str = self.given["write-out"]
        values_alone = "print-value-only" in self.given.flags and self.given["print-value-only"]
        self._on_terminal = sys.stdout.isatty() and "write-out" not in self.given.changed
        self.style = Style(self.given["hex"], values_alone, self._on_terminal and has_colours(sys.stdout))
        unlimited = patient and "command-timeout" not in self.given.changed
        self.timeout_s: float | None = None if unlimited else _seconds(self.given["command-timeout"])
        """The timeout per request."""

    # The cluster.

    def check_format(self) -> None:
        """Reject an unsupported output format before the command has any effect."""
        if self.format not in ALL_FORMATS:
            raise CommandFailed("unsupported output format", EXIT_BAD_FORMAT)
        if self.command.formats and self.format not in self.command.formats:
            raise CommandFailed(f"{self.format} not supported as output format", EXIT_BAD_FORMAT)

    @cached_property
    def connected(self) -> Client:
        """The client, not yet authenticated."""
        self.check_format()
        from kvorum import Client

        return connect(Client, self.access)

    @property
    def client(self) -> Client:
        """The client, authenticated if a user is set. Raises CommandFailed."""
        client = self.connected
        if self.user is not None:
            from kvorum import EtcdError

            try:
                client.log_in(timeout=self.login_timeout_s)
            except EtcdError as error:
                raise failed(error, EXIT_NO_LOGIN) from None
        return client

    async def log_in(self, client: AsyncClient) -> None:
        """Authenticate an asynchronous client. Raises CommandFailed."""
        from kvorum import EtcdError

        try:
            await client.log_in(timeout=self.login_timeout_s)
        except EtcdError as error:
            raise failed(error, EXIT_NO_LOGIN) from None

    @property
    def login_timeout_s(self) -> float:
        return _seconds(self.given["dial-timeout"])

    @property
    def limits(self) -> ClientLimits:
        """The connection limits."""
        return self.limits_with()

    def limits_with(self, **more: Any) -> ClientLimits:
        """The connection limits, with some that no flag sets."""
        from kvorum.wire.limits import ClientLimits

        return ClientLimits(
            message_bytes=self.given["max-recv-bytes"] or REPLY_BYTES,
            keepalive_interval_s=max(PING_INTERVAL_MIN_S, _seconds(self.given["keepalive-time"])),
            keepalive_timeout_s=_seconds(self.given["keepalive-timeout"]) or PING_TIMEOUT_S,
            backoff_max_s=1.0,
            **more,
        )

    def _debug(self) -> None:
        """Print the settings and enable the client's debug logging."""
        import logging

        say_settings(self.given, GLOBAL)
        log = logging.getLogger("kvorum")
        log.addHandler(logging.StreamHandler())
        log.setLevel(logging.DEBUG)

    @property
    def keyspace(self) -> str | None:
        """The name in --keyspace. An empty one is an error, so that an unset shell variable cannot select the
        default."""
        if "keyspace" in self.given.changed and not self.given["keyspace"]:
            raise CommandFailed("empty string is passed to --keyspace option", EXIT_BAD_ARGUMENTS)
        return self.given["keyspace"] or None

    @cached_property
    def access(self) -> dict[str, Any]:
        """Keyword arguments for creating a client."""
        cluster = self.cluster_access
        name, password = user_from(self.given["keyspace-user"], "", "Keyspace password: ") or (None, None)
        return {**cluster, "keyspace": self.keyspace, "keyspace_user": name, "keyspace_password": password}

    @property
    def cluster_access(self) -> dict[str, Any]:
        """The same without the keyspace."""
        if self.given["debug"]:
            self._debug()
        given = access(self.endpoints, self.tls, self.user, self.timeout_s, self.limits)
        return {**given, "token": self.given["auth-jwt-token"] or None}

    @cached_property
    def tls(self) -> Tls | None:
        """See `tls_of`."""
        return tls_of(self.given)

    @cached_property
    def user(self) -> User | None:
        """The result of `user_of`, cached so that it prompts only once."""
        return user_of(self.given)

    @cached_property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints from SRV discovery, or else from the flags."""
        given = self.given
        if given["discovery-srv"] and not (given.flags.get("cluster") and given["cluster"]):
            found = discovered(given["discovery-srv"], given["discovery-srv-name"], given["insecure-discovery"])
            if found:
                return found
        found = tuple(one.strip() for one in given["endpoints"] if one.strip())
        if not found:
            raise CommandFailed("etcdclient: no available endpoints", EXIT_NO_LOGIN)
        return found

    def ask(self, request: Message, code: int = EXIT_FAILED, endpoint: str | None = None) -> Any:
        """Send a request and return its response. `code` is the exit code on failure."""
        self.check_format()
        from kvorum import EtcdError
        from kvorum.ctl.methods import method_of

        size, most = len(request.SerializeToString()), self.given["max-request-bytes"] or REQUEST_BYTES
        if size > most:
            text = f"trying to send message larger than max ({size} vs. {most})"
            raise CommandFailed(_grpc_error("ResourceExhausted", text))
        client = self.client
        try:
            return client.call(method_of(request), request, endpoint=endpoint)
        except EtcdError as error:
            raise failed(error, code) from None

    # The output.

    def write(self, text: str | bytes) -> None:
        """Write to standard output."""
        sys.stdout.buffer.write(text if isinstance(text, bytes) else text.encode("utf-8", "surrogateescape"))

    def flush(self) -> None:
        """Flush standard output."""
        sys.stdout.buffer.flush()

    def show(
        self,
        reply: Message | None,
        simple: Callable[[], str | bytes],
        *,
        fields: Callable[[], str] | None = None,
        table: tuple[Sequence[str], Sequence[Sequence[str]]] | None = None,
        json: Any = ...,
        members: Members | None = None,
    ) -> None:
        """Print a response in the selected format.

        `table` has headings and rows, shown as columns on a terminal unless --write-out is set. `fields` defaults to
        the response header, and `json` to the message as `members` renders it.
        """
        if self.format == "json":
            self.write(dumps(reply if json is ... else json, members) + "\n")
        elif self.format == "protobuf":
            assert reply is not None, "the table of commands has who can"
            self.write(reply.SerializeToString())
        elif self.format == "fields":
            self.write(fields() if fields is not None else fields_header(reply.header, self.style))  # type: ignore[union-attr]
        elif self.format == "table":
            assert table is not None, "the table of commands has who can"
            from kvorum.cli.tables import table as boxed

            self.write(boxed(*table))
        elif table is not None and self._on_terminal:
            from shutil import get_terminal_size

            from kvorum.cli.terminal import columns

            self.write(columns(*table, width=get_terminal_size().columns, colours=self.style.colours))
        else:
            self.write(simple())


def _seconds(duration_ns: int) -> float:
    """A duration flag in seconds, never negative."""
    return max(0, duration_ns) / 1e9


def access(
    endpoints: tuple[str, ...], tls: Tls | None, user: User | None, timeout_s: float | None, limits: ClientLimits
) -> dict[str, Any]:
    """Keyword arguments for creating a client."""
    from kvorum import TLS

    if all(endpoint.startswith("http:") for endpoint in endpoints):
        tls = None  # the URL schemes decide
    return {
        "endpoints": endpoints,
        "tls": TLS(tls.ca or None, tls.certificate or None, tls.key or None, verify=tls.verify) if tls else None,
        "user": user.name if user else None,
        "password": user.password if user else None,
        "timeout": timeout_s,
        "limits": limits,
    }


def connect(kind: type[C], given: dict[str, Any]) -> C:
    """Create a client of this class. Raises CommandFailed for invalid settings."""
    try:
        return kind(**given)
    except (ValueError, OSError) as error:
        raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None


def discovered(domain: str, suffix: str, insecure: bool) -> tuple[str, ...]:
    """The endpoints in a domain's SRV records, if any. Raises CommandFailed."""
    from kvorum.net.resolver import ResolveFailed
    from kvorum.net.srv import client_srv_records, srv_records

    try:
        records = client_srv_records(domain, suffix, srv_records)
    except ResolveFailed as error:
        raise CommandFailed(str(error)) from None
    urls = [f"{scheme}://{record.target.removesuffix('.')}:{record.port}" for scheme, record in records]
    if not insecure:
        for url in urls:
            if not url.startswith("https:"):
                sys.stderr.write(f"ignoring discovered insecure endpoint {url}\n")
        urls = [url for url in urls if url.startswith("https:")]
    return tuple(urls)


def failed(error: EtcdError, code: int = EXIT_FAILED) -> CommandFailed:
    """Convert a client error to etcdctl's wording."""
    from kvorum import LoginFailed, Unavailable
    from kvorum.ctl.tls_hints import tls_hint
    from kvorum.errors import CODE_NAMES, Code

    if isinstance(error, LoginFailed):
        return LoginRefused(error.message)
    if error.code == Code.DEADLINE_EXCEEDED or (isinstance(error, Unavailable) and not error.endpoint):
        hint = f"{error.message}. Is the cluster running, and are --endpoints right? {tls_hint(error.message)}"
        return CommandFailed(TIME_OUT, code, hint.rstrip())
    text = error.message
    if not text.startswith(("etcdserver: ", "kvorum: keyspace")) and not isinstance(
        error, Unavailable
    ):  # which names the cause
        text = _grpc_error(CODE_NAMES.get(error.code, str(error.code)), text)
    hint = "The write may have been applied: check before you retry." if error.maybe_applied else tls_hint(text)
    return CommandFailed(text, code, hint)


def _grpc_error(code: str, text: str) -> str:
    """Format a non-etcd error as grpc-go does."""
    return f"rpc error: code = {code} desc = {text}"


def raw(argument: str) -> bytes:
    """The bytes of an argument."""
    return argument.encode("utf-8", "surrogateescape")
