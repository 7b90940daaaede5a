"""Reads the flags with which an operator replaces a recovery's revision, which otherwise derives from the clock."""

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.protocol.bumps import MAX_BUMP


def explicit_bump(flags: ParsedFlags) -> int | None:
    """Returns --bump-revision, or None if the revision is to derive from the clock."""
    return flags["bump-revision"] if "bump-revision" in flags.changed else None


def bump_from_flags(flags: ParsedFlags, *, is_replica: bool = False) -> int | None:
    """Returns the `explicit_bump`, or 0 for a replica. Raises CommandFailed for flags that contradict each other."""
    bump = explicit_bump(flags)
    if is_replica and bump:
        raise CommandFailed("--replica keeps the source's revisions: remove --bump-revision", EXIT_BAD_ARGUMENTS)
    if is_replica:
        bump = 0
    if bump is not None and bump >= MAX_BUMP:
        raise CommandFailed(f"--bump-revision must be below {MAX_BUMP}", EXIT_BAD_ARGUMENTS)
    if "mark-compacted" in flags.changed and flags["mark-compacted"] != (bump != 0):
        raise CommandFailed(
            "--mark-compacted and --bump-revision must be set together",
            EXIT_BAD_ARGUMENTS,
            hint="Omit --mark-compacted. To keep the revision and the history, use --bump-revision=0.",
        )
    return bump


def describe_rise(bump: int | None) -> str:
    """Returns the words that follow "The revision rises"."""
    return "to a number that derives from the clock" if bump is None else f"by {bump}"


def bump_notice(bump: int | None) -> str:
    """Returns the report of a restore's effect on the revision."""
    if bump == 0:
        return (
            "the revision is that of the snapshot: if a client has seen a later one, it misses events until it is "
            "restarted, and fencing tokens are issued twice"
        )
    notice = f"the revision rises {describe_rise(bump)} and the history is compacted, so watchers list again"
    if bump is None:
        return notice
    return f"{notice}; to restore the same data again after clients have used this copy, omit --bump-revision"
