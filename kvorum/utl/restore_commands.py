"""Argument handling for `kvorumutl snapshot restore` and `kvorumutl migrate`."""

from __future__ import annotations

from pathlib import Path

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.flags import BadFlag
from kvorum.net.resolver import Resolver
from kvorum.node.initial_cluster import parse_initial_cluster
from kvorum.telemetry.log import Level, LogFormat, Logger, LogSettings
from kvorum.urls import parse_urls
from kvorum.utl import migrate as migrating
from kvorum.utl import restore as restoring
from kvorum.utl.files import file_errors, lock_timeout_s
from kvorum.utl.new_member import NewMember
from kvorum.utl.restore_store import Source, restore_store


def restore(call: Invocation) -> None:
    """`snapshot restore FILE`"""
    given = call.given
    if len(given.arguments) != 1:
        raise CommandFailed("snapshot restore requires exactly one argument", EXIT_BAD_ARGUMENTS)
    if (given["bump-revision"] > 0) != given["mark-compacted"]:
        raise CommandFailed("--mark-compacted and --bump-revision must be set together", EXIT_BAD_ARGUMENTS)
    if given["replica"] and given["bump-revision"]:
        raise CommandFailed("--replica keeps the source's revisions: remove --bump-revision", EXIT_BAD_ARGUMENTS)
    if given["replica"] and Path(given.arguments[0]).is_dir():
        raise CommandFailed("--replica requires a snapshot file, not a directory", EXIT_BAD_ARGUMENTS)
    log = _log()
    if given["initial-memory-map-size"]:
        log.warn("--initial-memory-map-size has no effect: kvorum maps no database into memory")
    path = Path(given.arguments[0])
    with file_errors("open"):
        if given["from-wal-dir"] and not (path / "member").is_dir():
            raise CommandFailed("--from-wal-dir applies only when restoring a data directory", EXIT_BAD_ARGUMENTS)
        if path.is_dir():
            source = Source(path, given["from-wal-dir"], lock_timeout_s(call))
            restore_store(source, _member(call), given["bump-revision"], Resolver(log), log)
        else:
            how = restoring.RestoreOptions(given["skip-hash-check"], given["bump-revision"], given["replica"])
            restoring.restore(given.arguments[0], _member(call), how, Resolver(log), log)


def migrate(call: Invocation) -> None:
    """`migrate --from DIR`"""
    given = call.given
    if not given["from"]:
        raise BadFlag('required flag(s) "from" not set')
    if given.arguments:
        raise CommandFailed("migrate takes no arguments, only flags", EXIT_BAD_ARGUMENTS)
    log = _log()
    source = migrating.Source(given["from"], given["from-wal-dir"], given["without-log"], lock_timeout_s(call))
    with file_errors("open"):
        migrating.migrate(source, _member(call), Resolver(log), log)


def _member(call: Invocation) -> NewMember:
    given = call.given
    return NewMember(
        name=given["name"],
        data_dir=given["data-dir"] or f"{given['name']}.kvorum",
        wal_dir=given["wal-dir"],
        cluster=parse_initial_cluster(given["initial-cluster"]),
        cluster_token=given["initial-cluster-token"],
        advertised=parse_urls(given["initial-advertise-peer-urls"]),
    )


def _log() -> Logger:
    return Logger.open(LogSettings(Level.INFO, LogFormat.CONSOLE, ("stderr",)))
