"""The commands `kvorumctl client` and `kvorumctl certificate`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import number, switch, text

_CLIENTS: Final = "kvorum.ctl.subcommands.cluster.clients"
_CERTIFICATES: Final = "kvorum.ctl.subcommands.cluster.certificates"
_FORMATS: Final = ("simple", "json", "table")
_ORDERS: Final = ("calls", "bytes", "lag", "unsent", "watches", "leases", "expiry")

CLIENT: Final = Command(
    "client",
    "Show the clients of all members, and of the proxies that run with --credentials.",
    commands=(
        Command(
            "list",
            "List connections with their user, load, watches, leases and lag.",
            f"{_CLIENTS}:list_clients",
            "",
            (
                text("sort", f"Column to sort by: {', '.join(_ORDERS)}.", "calls", values=_ORDERS),
                number("limit", "Maximum number of clients to show, up to 1000.", 100),
                text("name", "Show only the clients of this user, or of this prefix followed by *."),
                text("address", "Show only the clients at this host, or host and port."),
                text("server", "Show only the clients of the member or proxy with this name."),
                text("watching", "Show only the clients that watch this key."),
                text("lease", "Show only the client that renews this lease."),
                text("lock", "Show only the client that holds this lock, or leads this election."),
                text("expires-within", "Show only clients whose certificate expires within this period, such as 30d."),
                switch("with-proxies", "Also show the connections of these proxies to the members."),
            ),
            long_help=(
                "Needs the root role. Rates are measured over one second, and lag is in revisions. --keyspace selects "
                "one keyspace's clients. It names each server that has not responded, and then exits with 1."
            ),
            formats=_FORMATS,
        ),
        Command(
            "show",
            "Show the connections at an address, with their watches and leases.",
            f"{_CLIENTS}:show",
            "ADDRESS",
            formats=("simple", "json"),
        ),
    ),
    shortest_prefix="cli",
)

CERTIFICATE: Final = Command(
    "certificate",
    "Revoke the certificates of clients, tenants and proxies.",
    commands=(
        Command(
            "revoke",
            "Reject a certificate from now on, and close its open streams.",
            f"{_CERTIFICATES}:revoke",
            "FILE",
            long_help="Needs the root role. FILE is the certificate, as PEM or DER. The entry lasts until it expires.",
            formats=("simple", "json"),
        ),
        Command(
            "list",
            "List the revoked certificates that have not expired.",
            f"{_CERTIFICATES}:list_revoked",
            formats=_FORMATS,
        ),
    ),
    shortest_prefix="ce",
)
