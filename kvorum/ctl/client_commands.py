"""The commands `kvorumctl client` and `kvorumctl certificate`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import REPEATED, UINT, Flag, number, switch, text
from kvorum.ctl.certificate_check_command import CHECK

_CLIENTS: Final = "kvorum.ctl.subcommands.cluster.clients"
_CERTIFICATES: Final = "kvorum.ctl.subcommands.cluster.certificates"
_FORMATS: Final = ("simple", "json", "table")
_ORDERS: Final = ("calls", "bytes", "lag", "unsent", "watches", "leases", "expiry", "ping")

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
                switch(
                    "old-ca", "Show only clients whose CA is no longer trusted, or is being replaced by a rotation."
                ),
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
            "Show the connections at an address or of a name, with their watches and leases.",
            f"{_CLIENTS}:show",
            "ADDRESS|NAME",
            formats=("simple", "json"),
        ),
    ),
    shortest_prefix="cli",
)

CERTIFICATE: Final = Command(
    "certificate",
    "Check TLS files, and revoke the certificates of clients, tenants and proxies.",
    commands=(
        CHECK,
        Command(
            "revoke",
            "Reject a certificate, or all with one name, and close their open streams.",
            f"{_CERTIFICATES}:revoke",
            "[FILE]",
            (Flag("name", REPEATED, (), "Revoke all certificates with exactly this common name; repeatable."),),
            long_help=(
                "Needs the root role. FILE is the certificate, as PEM or DER, and its entry lasts until it expires. A "
                "name stays revoked until `certificate unrevoke`, in the default keyspace or in --keyspace."
            ),
            formats=("simple", "json"),
        ),
        Command(
            "unrevoke",
            "Lift revocations, which also makes room in a full list.",
            f"{_CERTIFICATES}:unrevoke",
            "",
            (
                Flag("name", REPEATED, (), "Lift the revocation of this common name; repeatable."),
                Flag("serial", REPEATED, (), "Lift that of the certificate with this serial number; repeatable."),
                Flag("oldest", UINT, 0, "Lift this many of the earliest revocations of certificates."),
                switch("yes", "Do not ask to confirm --oldest."),
            ),
            long_help="Needs the root role. --keyspace selects a tenant's list.",
            formats=("simple", "json"),
        ),
        Command(
            "list",
            "List the revoked names, and the revoked certificates that have not expired.",
            f"{_CERTIFICATES}:list_revoked",
            formats=_FORMATS,
        ),
    ),
    shortest_prefix="ce",
)
