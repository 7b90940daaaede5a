"""The v2 commands with their flags: names and defaults are those of the v2 etcdctl."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import REPEATED, UINT, Flag, duration, switch, text

FORMATS: Final = ("simple", "extended", "json")
DEFAULT_ENDPOINTS: Final = "http://127.0.0.1:2379,http://127.0.0.1:4001"

ALIASES: Final = {"rw": "readwrite"}

GLOBAL_FLAGS: Final = (
    text("endpoints", "Comma-separated client URLs of the cluster.", DEFAULT_ENDPOINTS),
    text("endpoint", "Deprecated name of --endpoints."),
    text("peers", "Deprecated name of --endpoints.", short="C"),
    switch("no-sync", "Use only the given endpoints, instead of the members' advertised client URLs."),
    text("output", "Output format of keys: simple, extended or json.", "simple", "o", FORMATS),
    text("username", "v2 user, as NAME or NAME:PASSWORD; prompts for a missing password.", short="u"),
    text("ca-file", "CA bundle for verifying server certificates."),
    text("cert-file", "TLS client certificate file (mTLS)."),
    text("key-file", "TLS private key file for --cert-file."),
    text("discovery-srv", "Domain for DNS SRV discovery of the endpoints.", short="D"),
    switch("insecure-discovery", "Accept SRV records of endpoints without TLS."),
    duration("timeout", "Timeout for connecting to one endpoint and for its response headers; 0 means none.", 2),
    duration("total-timeout", "Timeout for a request over all endpoints, and for resuming a watch; 0 means none.", 5),
    switch("debug", "Print each request as a cURL command to standard error."),
    switch("version", "Print the tool and API versions.", short="v"),
)

_TTL: Final = Flag("ttl", UINT, 0, "TTL in seconds; 0 means no expiry.")
_READ_FLAGS: Final = (
    switch("sort", "Sort the children by name."),
    switch("quorum", "Make the read linearizable.", short="q"),
)
_WATCH_FLAGS: Final = (
    switch("recursive", "Also watch all keys below KEY.", short="r"),
    Flag("after-index", UINT, 0, "Start with the first event after this index; 0 means new events only."),
)
_ROLES: Final = Flag("roles", REPEATED, (), "Name of a role; repeat the flag for several.")
_ALLOW_GUEST: Final = switch("allow-guest", "Delete it although its certificates then get more access as guests.")
_PERMISSION_FLAGS: Final = (
    text("path", "Key of the permission, or a prefix followed by *."),
    switch("read", "Select the read permission."),
    switch("write", "Select the write permission."),
    switch("readwrite", "Select both permissions; also --rw."),
)
_VALUE_HELP: Final = "If VALUE is omitted, it is read from standard input."


def _command(function: str, name: str, help: str, arguments: str = "", *flags: Flag, long_help: str = "") -> Command:
    return Command(name, help, f"kvorum.ctl.v2.{function}", arguments, flags, long_help=long_help)


ROOT: Final = Command(
    "kvorumctl",
    "A command-line client for the v2 API (ETCDCTL_API=2). The members need --enable-v2.",
    flags=GLOBAL_FLAGS,
    commands=(
        _command("keys:get", "get", "Read a key.", "KEY", *_READ_FLAGS),
        _command(
            "keys:ls",
            "ls",
            "List a directory.",
            "[KEY]",
            *_READ_FLAGS,
            switch("recursive", "Also list all subdirectories.", short="r"),
            switch("p", "Append a slash to directories.", short="p"),
        ),
        _command(
            "keys:set_",
            "set",
            "Write a key.",
            "KEY [VALUE]",
            _TTL,
            text("swap-with-value", "Write only if the key has this value."),
            Flag("swap-with-index", UINT, 0, "Write only if the key has this modified index."),
            long_help=_VALUE_HELP,
        ),
        _command(
            "keys:mk",
            "mk",
            "Create a key that does not exist yet.",
            "KEY [VALUE]",
            _TTL,
            switch("in-order", "Create an in-order key in the directory KEY."),
            long_help=_VALUE_HELP,
        ),
        _command(
            "keys:update", "update", "Write a key that already exists.", "KEY [VALUE]", _TTL, long_help=_VALUE_HELP
        ),
        _command(
            "keys:rm",
            "rm",
            "Delete a key or a directory.",
            "KEY",
            switch("dir", "Allow the deletion of an empty directory."),
            switch("recursive", "Delete a directory with everything in it.", short="r"),
            text("with-value", "Delete only if the key has this value."),
            Flag("with-index", UINT, 0, "Delete only if the key has this modified index."),
        ),
        _command("keys:mkdir", "mkdir", "Create a directory that does not exist yet.", "KEY", _TTL),
        _command("keys:setdir", "setdir", "Create a directory, replacing a key of that name.", "KEY", _TTL),
        _command("keys:updatedir", "updatedir", "Change the TTL of a directory.", "KEY", _TTL),
        _command("keys:rmdir", "rmdir", "Delete an empty directory or a key.", "KEY"),
        _command(
            "watch:watch",
            "watch",
            "Wait for a change of a key, and print it.",
            "KEY",
            *_WATCH_FLAGS,
            switch("forever", "Print every change until interrupted.", short="f"),
        ),
        _command(
            "watch:exec_watch",
            "exec-watch",
            "Start a program for every change of a key.",
            "KEY -- PROGRAM [ARGUMENT…]",
            *_WATCH_FLAGS,
            long_help=(
                "The program gets ETCD_WATCH_ACTION, ETCD_WATCH_KEY, ETCD_WATCH_VALUE and ETCD_WATCH_MODIFIED_INDEX."
            ),
        ),
        _command(
            "members:cluster_health",
            "cluster-health",
            "Check the health of every member.",
            "",
            switch("forever", "Check every 10 seconds until interrupted.", short="f"),
        ),
        Command(
            "member",
            "Manage the cluster's members.",
            commands=(
                _command("members:list_", "list", "List the members."),
                _command("members:add", "add", "Add a member.", "NAME PEER_URL"),
                _command("members:remove", "remove", "Remove a member.", "ID"),
                _command("members:update", "update", "Change a member's comma-separated peer URLs.", "ID PEER_URLS"),
            ),
        ),
        Command(
            "user",
            "Manage v2 users.",
            commands=(
                _command("auth:user_add", "add", "Create a user, or set its password.", "NAME[:PASSWORD]"),
                _command("auth:user_get", "get", "Print a user's roles.", "NAME"),
                _command("auth:user_list", "list", "List the users."),
                _command("auth:user_remove", "remove", "Delete a user.", "NAME", _ALLOW_GUEST),
                _command("auth:user_passwd", "passwd", "Change a user's password.", "NAME"),
                _command("auth:user_change", "grant", "Grant roles to a user.", "NAME", _ROLES),
                _command("auth:user_change", "revoke", "Revoke roles from a user.", "NAME", _ROLES),
            ),
        ),
        Command(
            "role",
            "Manage v2 roles.",
            commands=(
                _command("auth:role_add", "add", "Create a role.", "NAME"),
                _command("auth:role_get", "get", "Print a role's permissions.", "NAME"),
                _command("auth:role_list", "list", "List the roles."),
                _command("auth:role_remove", "remove", "Delete a role.", "NAME"),
                _command("auth:role_change", "grant", "Grant a permission to a role.", "NAME", *_PERMISSION_FLAGS),
                _command("auth:role_change", "revoke", "Revoke a permission from a role.", "NAME", *_PERMISSION_FLAGS),
            ),
        ),
        Command(
            "auth",
            "Enable or disable v2 authentication.",
            commands=(
                _command("auth:switch", "enable", "Enable v2 authentication; the user root must exist."),
                _command("auth:switch", "disable", "Disable v2 authentication."),
            ),
        ),
        _command(
            "main:backup",
            "backup",
            "Not supported: snapshots include the v2 keys.",
            "",
            # Declared so that an existing script gets the explanation, and not a usage error.
            *(text(name, "Not supported.") for name in ("data-dir", "wal-dir", "backup-dir", "backup-wal-dir")),
            switch("with-v3", "Not supported."),
        ),
    ),
)
