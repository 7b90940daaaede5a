"""What a command works with: what the command line says, the cluster, and the output in the format that is wanted."""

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
from kvorum.ctl.settings import EXIT_NO_LOGIN, TIME_OUT, Tls, User, apply_environment, say_settings, tls_of, user_of
from kvorum.ctl.text.printers import Style, fields_header

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum import AsyncClient, Client, EtcdError
    from kvorum.wire.limits import ClientLimits

C = TypeVar("C")

REQUEST_BYTES: Final = 2 * 1024 * 1024
REPLY_BYTES: Final = 2**31 - 1
"""What a message may have unless a flag says otherwise."""

PING_INTERVAL_MIN_S: Final = 10.0
PING_TIMEOUT_S: Final = 20.0
"""Go's library pings no more often, and waits so long if it is told nothing."""


class LoginRefused(CommandFailed):
    """The server knows no such user with this password: nothing else will be answered."""

    def __init__(self, text: str) -> None:
        super().__init__(text, EXIT_NO_LOGIN)


class Session:
    """One command under way. The cluster is asked for nothing before `client` is used."""

    def __init__(self, call: Invocation, *, patient: bool = False) -> None:
        """`patient`: the command takes as long as it takes, unless --command-timeout says otherwise."""
        self.given = call.given
        self.command = call.command
        for warning in apply_environment(self.given, flags_of(call.path[:-1]), os.environ):
            sys.stderr.write(f"Warning: {warning}\n")
        self.format: str = self.given["write-out"]
        values_alone = "print-value-only" in self.given.flags and self.given["print-value-only"]
        self._on_terminal = sys.stdout.isatty() and "write-out" not in self.given.changed
        self.style = Style(self.given["hex"], values_alone, self._on_terminal and has_colours(sys.stdout))
        unlimited = patient and "command-timeout" not in self.given.changed
        self.timeout_s: float | None = None if unlimited else _seconds(self.given["command-timeout"])
        """For one request."""

    # The cluster.

    def check_format(self) -> None:
        """Refuse a format before anything is done."""
        if self.format not in ALL_FORMATS:
            raise CommandFailed("unsupported output format", EXIT_BAD_FORMAT)
        if self.command.formats and self.format not in self.command.formats:
            raise CommandFailed(f"{self.format} not supported as output format", EXIT_BAD_FORMAT)

    @cached_property
    def connected(self) -> Client:
        """The way to the cluster."""
        self.check_format()
        from kvorum import Client

        return connect(Client, self.access)

    @property
    def client(self) -> Client:
        """The same, logged in if there is a user. Raises Failed."""
        client = self.connected
        if self.user is not None:
            from kvorum import EtcdError

            try:
                client.log_in(timeout=self.login_timeout_s)
            except EtcdError as error:
                raise failed(error, EXIT_NO_LOGIN) from None
        return client

    async def log_in(self, client: AsyncClient) -> None:
        """The same for an asynchronous client. Raises Failed."""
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
        """Those of a connection."""
        from kvorum.wire.limits import ClientLimits

        return ClientLimits(
            message_bytes=self.given["max-recv-bytes"] or REPLY_BYTES,
            keepalive_interval_s=max(PING_INTERVAL_MIN_S, _seconds(self.given["keepalive-time"])),
            keepalive_timeout_s=_seconds(self.given["keepalive-timeout"]) or PING_TIMEOUT_S,
            backoff_max_s=1.0,
        )

    def _debug(self) -> None:
        """Tell what is set, and let the client library say what it does."""
        import logging

        say_settings(self.given, GLOBAL)
        log = logging.getLogger("kvorum")
        log.addHandler(logging.StreamHandler())
        log.setLevel(logging.DEBUG)

    @property
    def access(self) -> dict[str, Any]:
        """What a client is made with."""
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
        """See `user_of`, which may ask for a password: once."""
        return user_of(self.given)

    @cached_property
    def endpoints(self) -> tuple[str, ...]:
        """Where the cluster is: what a domain says, else what the command line does."""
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
        """The reply to a request of the API; `code` is what the command ends with if it fails."""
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
        """To standard output."""
        sys.stdout.buffer.write(text if isinstance(text, bytes) else text.encode("utf-8", "surrogateescape"))

    def flush(self) -> None:
        """Let whoever reads our output have it now."""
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
        """Write a reply in the format that is wanted.

        `table` has headings and rows, which a terminal gets in columns unless --write-out is given. Without `fields`
        these are the reply's header; without `json` it is the message itself, as `members` writes it.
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
    """Of a flag; a time that is over before it has begun is none."""
    return max(0, duration_ns) / 1e9


def access(
    endpoints: tuple[str, ...], tls: Tls | None, user: User | None, timeout_s: float | None, limits: ClientLimits
) -> dict[str, Any]:
    """What a client is made with."""
    from kvorum import TLS

    if all(endpoint.startswith("http:") for endpoint in endpoints):
        tls = None  # as the URLs say
    return {
        "endpoints": endpoints,
        "tls": TLS(tls.ca or None, tls.certificate or None, tls.key or None, verify=tls.verify) if tls else None,
        "user": user.name if user else None,
        "password": user.password if user else None,
        "timeout": timeout_s,
        "limits": limits,
    }


def connect(kind: type[C], given: dict[str, Any]) -> C:
    """A client of this kind. Raises Failed for what cannot be meant."""
    try:
        return kind(**given)
    except (ValueError, OSError) as error:
        raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS) from None


def discovered(domain: str, suffix: str, insecure: bool) -> tuple[str, ...]:
    """The endpoints that a domain names; none when it names none. Raises Failed."""
    from kvorum.net.resolver import ResolveFailed
    from kvorum.net.srv import client_services, srv_records

    try:
        records = client_services(domain, suffix, srv_records)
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
    """What a request ended with, in etcdctl's words."""
    from kvorum import LoginFailed, Unavailable
    from kvorum.errors import CODE_NAMES, Code

    if isinstance(error, LoginFailed):
        return LoginRefused(error.message)
    if error.code == Code.DEADLINE_EXCEEDED or (isinstance(error, Unavailable) and not error.endpoint):
        return CommandFailed(TIME_OUT, code, f"{error.message}. Is the cluster running, and are --endpoints right?")
    text = error.message
    if not text.startswith("etcdserver: ") and not isinstance(error, Unavailable):  # which says what is in the way
        text = _grpc_error(CODE_NAMES.get(error.code, str(error.code)), text)
    return CommandFailed(text, code, "The write may have been applied: check before you retry." * error.maybe_applied)


def _grpc_error(code: str, text: str) -> str:
    """What is no error of etcd's, as Go's library has it."""
    return f"rpc error: code = {code} desc = {text}"


def raw(argument: str) -> bytes:
    """The bytes of an argument."""
    return argument.encode("utf-8", "surrogateescape")
