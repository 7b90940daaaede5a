"""The commands `kvorumctl certificate` and `secret`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import REPEATED, STRINGS, UINT, Flag, switch, text

_CHECK: Final = Command(
    "check",
    "Check offline that kvorum accepts a member's and a client's TLS files.",
    "kvorum.ctl.subcommands.security.certificate_check:check",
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

_CERTIFICATES: Final = "kvorum.ctl.subcommands.security.certificates"
CERTIFICATE: Final = Command(
    "certificate",
    "Check TLS files, and revoke the certificates of clients, tenants and proxies.",
    commands=(
        _CHECK,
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
            formats=("simple", "json", "table"),
        ),
    ),
    shortest_prefix="ce",
)

_SECRET: Final = "kvorum.ctl.subcommands.security.secret"
SECRET: Final = Command(
    "secret",
    "Create and rotate a cluster secret, and issue and renew its certificates.",
    commands=(
        Command(
            "create",
            "Write a new cluster secret, for the members' --cluster-secret.",
            f"{_SECRET}:create",
            "FILE",
            long_help="The file holds the client CA and the peer CA with their keys. It is never overwritten.",
        ),
        Command(
            "issue",
            "Issue the certificate of a client, a proxy or a tenant from a cluster secret.",
            f"{_SECRET}:issue",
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
                "keyspace from the cluster, as its operator: at ETCDCTL_ENDPOINTS, if --endpoints names proxies. With "
                "several names or --names-file, each gets the directory DIR/NAME."
            ),
        ),
        Command(
            "renew",
            "Issue every certificate in a directory again, with its own name, kind, hosts and keyspace.",
            f"{_SECRET}_renewal:renew",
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
            f"{_SECRET}:rotate",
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
