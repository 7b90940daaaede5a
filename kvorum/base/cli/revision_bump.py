"""The flags with which `kvorumutl snapshot restore` and `kvorumctl keyspace import` raise the revision."""

from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.flags import UINT, Flag, ParsedFlags, switch
from kvorum.base.protocol.bumps import DEFAULT_BUMP, MAX_BUMP

BUMP_FLAGS: Final = (
    Flag(
        "bump-revision",
        UINT,
        DEFAULT_BUMP,
        "Amount to add to the revision, so that none is used twice. 0 keeps the revision and the history, which is "
        "safe only if nothing was written after the snapshot.",
    ),
    switch("mark-compacted", "Compact the history before the new revision, as every revision bump must.", True),
)


def bump_from_flags(flags: ParsedFlags, *, is_replica: bool = False) -> int:
    """Returns the amount to add to the revision. Raises CommandFailed for flags that contradict each other."""
    bump: int = flags["bump-revision"]
    if is_replica and bump and "bump-revision" in flags.changed:
        raise CommandFailed("--replica keeps the source's revisions: remove --bump-revision", EXIT_BAD_ARGUMENTS)
    if is_replica:
        bump = 0
    if bump >= MAX_BUMP:
        raise CommandFailed(f"--bump-revision must be below {MAX_BUMP}", EXIT_BAD_ARGUMENTS)
    if "mark-compacted" in flags.changed and flags["mark-compacted"] != (bump > 0):
        raise CommandFailed(
            "--mark-compacted and --bump-revision must be set together",
            EXIT_BAD_ARGUMENTS,
            hint="Omit --mark-compacted. To keep the revision and the history, use --bump-revision=0.",
        )
    return bump


def bump_notice(bump: int) -> str:
    """Tells the operator what became of the revision."""
    if not bump:
        return (
            "the revision is that of the snapshot: if a client has seen a later one, it misses events until it is "
            "restarted, and fencing tokens are issued twice"
        )
    return (
        f"raised the revision by {bump} and marked the history compacted, so watchers list again; once clients have "
        f"used this copy, restoring the same data again needs more, such as --bump-revision={bump + DEFAULT_BUMP}"
    )
