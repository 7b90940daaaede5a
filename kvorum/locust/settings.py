"""Reads a load test's connection settings, in each process, from `kvorumctl`'s environment variables.

Credentials are not locust options, because locust sends its options to workers and shows them in the web UI. Invalid
settings are rejected with CommandFailed, as is a user without a password, since several processes cannot share a
prompt.
"""

from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, Command, CommandFailed, Invocation
from kvorum.base.cli.flags import ParsedFlags
from kvorum.client.settings import Settings
from kvorum.ctl.commands import ROOT
from kvorum.ctl.flags import GLOBAL_FLAGS
from kvorum.ctl.session import Session, create_client

CALL_TIMEOUT_S: Final = 30.0
"""The timeout of a call without --command-timeout. It is long, so that overload shows as latency before failures."""


class Target:
    """The cluster under test. Raises CommandFailed for invalid settings."""

    def __init__(self, host: str | None, keyspace: str = "") -> None:
        """`host` is locust's --host. It and `keyspace` override the environment, unless they are empty."""
        session = Session(Invocation((ROOT, Command("loadtest", "")), ParsedFlags(GLOBAL_FLAGS)))
        flags = session.flags
        for name, password in (("user", flags["password"] or flags["auth-jwt-token"]), ("keyspace-user", "")):
            if flags[name] and ":" not in flags[name] and not password:  # several processes cannot share a prompt
                raise CommandFailed(f"the {name} {flags[name]} has no password: set NAME:PASSWORD", EXIT_BAD_ARGUMENTS)
        if host:
            session.endpoints = tuple(endpoint.strip() for endpoint in host.split(","))
        self.host = ",".join(session.endpoints)
        self.setup_timeout_s = session.timeout_s
        """The timeout of the first calls, which detect a wrong endpoint."""
        self.keyspace = keyspace or session.keyspace or ""
        kwargs = session.client_kwargs | {"keyspace": self.keyspace or None}
        self.has_secret = any(kwargs[name] for name in ("password", "keyspace_password", "token"))
        timeout_s = kwargs.pop("timeout")
        kwargs["timeout_s"] = timeout_s if "command-timeout" in flags.changed else CALL_TIMEOUT_S
        self.settings = create_client(Settings, kwargs)
