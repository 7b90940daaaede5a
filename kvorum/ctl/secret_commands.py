"""The commands `kvorumctl secret`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import STRINGS, Flag, switch, text

_MODULE: Final = "kvorum.ctl.subcommands.cluster.secret"

SECRET: Final = Command(
    "secret",
    "Create and rotate a cluster secret, and issue and renew its certificates.",
    commands=(
        Command(
            "create",
            "Write a new cluster secret, for the members' --cluster-secret.",
            f"{_MODULE}:create",
            "FILE",
            long_help="The file holds the client CA and the peer CA with their keys. It is never overwritten.",
        ),
        Command(
            "issue",
            "Issue the certificate of a client, a proxy or a tenant from a cluster secret.",
            f"{_MODULE}:issue",
            "FILE NAME...",
            (
                text("out", "Directory for ca.pem, NAME.pem, NAME.key and env (required)."),
                text("validity", "Period for which the certificate is valid, such as 12h or 30d.", "365d"),
                text("spread", "Spread the expiry dates over this last part of the validity, such as 60d."),
                text("names-file", 'Issue a certificate for each line of this file; "-" is standard input.'),
                Flag("host", STRINGS, (), "Issue a proxy's certificate for this host name or IP address; repeatable."),
                switch("proxy", "With --host, issue the credential for a proxy's --credentials."),
                text("tenant", "Issue a certificate that works only at proxies, and only in this keyspace."),
                switch("no-common-name", "Issue a certificate that names no user, for a browser or the JSON API."),
            ),
            long_help=(
                "NAME is the certificate's common name, which is its user when authentication is enabled. A proxy's "
                "certificate has none, and is also valid for a server. `. DIR/env` makes kvorumctl and etcdctl use "
                "the certificate, and the --endpoints of this command. Files of an earlier run are replaced. The "
                "holder of a --proxy credential can act as any tenant and any user but root. --tenant reads the "
                "keyspace from the cluster, as its operator. With several names or --names-file, each gets the "
                "directory DIR/NAME."
            ),
        ),
        Command(
            "renew",
            "Issue every certificate in a directory again, with its own name, kind, hosts and keyspace.",
            f"{_MODULE}_renewal:renew",
            "FILE DIR",
            (
                text("validity", "Period for which the certificates are valid, instead of each one's old period."),
                switch("expired", "Also renew expired certificates, whose revocation the cluster may have forgotten."),
                switch("dropped-ca", "Also renew certificates of a CA that a rotation has dropped, unverified."),
            ),
            long_help=(
                "DIR and its subdirectories hold the files of `secret issue`. Each certificate gets a new key and the "
                "current CAs. It reads the revocations from the cluster, as root, and skips revoked certificates. It "
                "exits with 1 if it has skipped any other."
            ),
        ),
        Command(
            "rotate",
            "Advance a cluster secret to the next of the three stages that replace its CAs.",
            f"{_MODULE}:rotate",
            "FILE",
            (switch("force", "Advance the secret without checking the cluster, as after a leak."),),
            long_help=(
                "The stages trust the new CAs, sign with them, and drop the old ones. Each prints the next step. It "
                "first checks, as root, that all members and proxies have the current stage, and before the last "
                "stage that no connected client has a certificate of the old CA. It cannot see offline clients or a "
                "standby."
            ),
        ),
    ),
    shortest_prefix="se",
)
