"""The command `kvorumctl keyspace` with its flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import REPEATED, STRINGS, Flag, switch, text
from kvorum.ctl.flags import (
    BUMP_FLAGS,
    DISABLE_AUTH,
    FREEZE_TIMEOUT,
    IMPORT_RATE,
    SETTINGS,
    TARGET_FLAGS,
    TENANT_SETTINGS,
    YES,
)

REMOVALS: Final = (
    Flag("remove-common-name", REPEATED, (), "Remove a common name from the identities; repeatable."),
    Flag("remove-authority", STRINGS, (), "Remove an authority from the identities."),
    Flag("unrevoke-certificate", REPEATED, (), "Undo the revocation with this serial number; repeatable."),
)
SORT: Final = text(
    "sort",
    "Order: name, size, quota (the share in use), or load (the members' time, measured for a second).",
    "name",
    values=("name", "size", "quota", "load"),
)
_SNAPSHOT_FILE_FLAGS: Final = (
    text("from-keyspace", 'Named keyspace to take from a cluster snapshot; "-" is its default keyspace.'),
    IMPORT_RATE,
    switch("skip-hash-check", "Accept a file without a checksum, such as a copy from a data directory."),
)


def _keyspace(
    name: str, help: str, arguments: str, *flags: Flag, formats: tuple[str, ...] = ("simple", "json")
) -> Command:
    function = f"{name}_" if name in ("list", "import") else name
    return Command(
        name, help, f"kvorum.ctl.subcommands.tenants.keyspaces:{function}", arguments, flags, formats=formats
    )


_RELEASED_MODULE: Final = "kvorum.ctl.subcommands.tenants.released"
_RELEASED: Final = Command(
    "released",
    "Manage the common names that keyspaces have lost, which proxies deny in the default keyspace.",
    commands=(
        Command(
            "list",
            "List the released names, the oldest first.",
            f"{_RELEASED_MODULE}:list_",
            formats=("simple", "json", "table"),
        ),
        Command(
            "add",
            "Make proxies deny a common name unless a tenant has it.",
            f"{_RELEASED_MODULE}:add",
            "COMMON_NAME",
            formats=("simple", "json"),
        ),
        Command(
            "lift",
            "Let a released name reach the default keyspace through proxies.",
            f"{_RELEASED_MODULE}:lift",
            "COMMON_NAME",
            formats=("simple", "json"),
        ),
    ),
)

KEYSPACE: Final = Command(
    "keyspace",
    "Manage named keyspaces, each with its own revisions, leases, users and quota.",
    commands=(
        _keyspace("create", "Create an empty keyspace.", "NAME", *SETTINGS, *TENANT_SETTINGS),
        _keyspace(
            "list", "List the keyspaces with their state and size.", "", SORT, formats=("simple", "json", "table")
        ),
        _keyspace(
            "status", "Print a keyspace's state, size and settings; through a proxy, the caller's own.", "[NAME]"
        ),
        _keyspace(
            "update",
            "Change a keyspace's quota, auto-compaction, weight, identities or limits.",
            "NAME",
            *SETTINGS,
            *TENANT_SETTINGS,
            *REMOVALS,
        ),
        _keyspace(
            "delete",
            "Delete a keyspace with all its data.",
            "NAME",
            text("id", "ID of the copy to delete, if the name has several."),
            YES,
            formats=("simple",),
        ),
        _keyspace(
            "import",
            "Create a keyspace from an etcd snapshot file.",
            "NAME FILE",
            *SETTINGS,
            *TENANT_SETTINGS,
            *_SNAPSHOT_FILE_FLAGS,
            *BUMP_FLAGS,
        ),
        _keyspace(
            "restore",
            "Replace a keyspace's keys, leases and users with those of a snapshot file, in one step.",
            "NAME FILE",
            *_SNAPSHOT_FILE_FLAGS,
            DISABLE_AUTH,
            YES,
        ),
        _keyspace(
            "move",
            "Move a keyspace to another cluster while it serves, or finish an interrupted move.",
            "[NAME]",
            *TARGET_FLAGS,
            switch("all", "Move every named keyspace that the cluster serves, instead of NAME."),
            IMPORT_RATE,
            FREEZE_TIMEOUT,
            switch("keep-source", "Keep the retired copy at the source."),
            switch("ignore-proxies", "Move even if a proxy of the source does not list the target cluster."),
            switch("abort", "Undo an interrupted move, and delete its copy at the target."),
        ),
        _RELEASED,
    ),
)
