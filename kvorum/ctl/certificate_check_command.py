"""The command `kvorumctl certificate check`, whose flags are a member's."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import STRINGS, Flag, text

CHECK: Final = Command(
    "check",
    "Check offline that kvorum accepts a member's and a client's TLS files.",
    "kvorum.ctl.subcommands.cluster.certificate_check:check",
    flags=(
        text("cert-file", "A server's certificate for clients; --cacert verifies it, or else --trusted-ca-file."),
        text("key-file", "Private key for --cert-file."),
        text("trusted-ca-file", "CA bundle with which the server verifies --cert; the default is --cacert."),
        Flag("host", STRINGS, (), "Host name or IP address that clients dial; repeatable."),
        text("peer-cert-file", "A member's certificate for peers, checked as a server's and as a client's."),
        text("peer-key-file", "Private key for --peer-cert-file."),
        text("peer-client-cert-file", "A member's separate certificate for dialing peers."),
        text("peer-client-key-file", "Private key for --peer-client-cert-file."),
        text("peer-trusted-ca-file", "CA bundle that verifies peers."),
        Flag("peer-host", STRINGS, (), "Host name or IP address that peers dial; repeatable."),
    ),
    long_help=(
        "Pass a member's TLS flags, a client's --cacert, --cert and --key, or both. Each certificate makes a handshake "
        "in memory. If one is rejected, the command prints the cause and the remedy, and exits with 1."
    ),
    formats=("simple", "json"),
)
