"""Argument handling for `kvorumutl snapshot restore` and `kvorumutl migrate`."""

from __future__ import annotations

from pathlib import Path

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.flags import BadFlag
from kvorum.base.cli.revision_bump import bump_from_flags, bump_notice
from kvorum.base.net.resolver import Resolver
from kvorum.base.net.urls import parse_urls
from kvorum.base.telemetry.log import Level, LogFormat, Logger, LogSettings
from kvorum.node.initial_cluster import parse_initial_cluster
from kvorum.utl import restore as restoring
from kvorum.utl.files import file_errors, lock_timeout_s
from kvorum.utl.new_member import NewMember


def restore(invocation: Invocation) -> None:
    flags = invocation.flags
    if len(flags.arguments) != 1:
        raise CommandFailed("snapshot restore requires exactly one argument", EXIT_BAD_ARGUMENTS)
    bump = bump_from_flags(flags, is_replica=flags["replica"])
    if flags["replica"] and Path(flags.arguments[0]).is_dir():
        raise CommandFailed("--replica requires a snapshot file, not a directory", EXIT_BAD_ARGUMENTS)
    log = _stderr_logger()
    if flags["initial-memory-map-size"]:
        log.warn("--initial-memory-map-size has no effect: kvorum maps no database into memory")
    path = Path(flags.arguments[0])
    with file_errors("open"):
        if flags["from-wal-dir"] and not (path / "member").is_dir():
            raise CommandFailed("--from-wal-dir applies only when restoring a data directory", EXIT_BAD_ARGUMENTS)
        if path.is_dir():
            from kvorum.utl.restore_store import Source, restore_store

            source = Source(path, flags["from-wal-dir"], lock_timeout_s(invocation))
            restore_store(source, _new_member(invocation), bump, Resolver(log), log)
        else:
            options = restoring.RestoreOptions(flags["skip-hash-check"], bump, flags["replica"])
            restoring.restore(flags.arguments[0], _new_member(invocation), options, Resolver(log), log)
    if not flags["replica"]:
        log.warn(bump_notice(bump))
    log.warn("the restored data lacks any later revocation of a certificate: repeat `kvorumctl certificate revoke`")


def migrate(invocation: Invocation) -> None:
    from kvorum.utl import migrate as migrating

    flags = invocation.flags
    if not flags["from"]:
        raise BadFlag('required flag(s) "from" not set')
    if flags.arguments:
        raise CommandFailed("migrate takes no arguments, only flags", EXIT_BAD_ARGUMENTS)
    log = _stderr_logger()
    source = migrating.Source(flags["from"], flags["from-wal-dir"], flags["without-log"], lock_timeout_s(invocation))
    with file_errors("open"):
        migrating.migrate(source, _new_member(invocation), Resolver(log), log)


def _new_member(invocation: Invocation) -> NewMember:
    flags = invocation.flags
    return NewMember(
        name=flags["name"],
        data_dir=flags["data-dir"] or f"{flags['name']}.kvorum",
        wal_dir=flags["wal-dir"],
        cluster=parse_initial_cluster(flags["initial-cluster"]),
        cluster_token=flags["initial-cluster-token"],
        advertised_urls=parse_urls(flags["initial-advertise-peer-urls"]),
    )


def _stderr_logger() -> Logger:
    return Logger.open(LogSettings(Level.INFO, LogFormat.CONSOLE, ("stderr",)))
