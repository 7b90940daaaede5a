"""The `kvorum` command: parses the settings, locks the data directory, binds the ports and runs the supervisor."""

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NoReturn

from kvorum.base.runtime.collector import suspend_collections
from kvorum.base.runtime.importer import install_importer
from kvorum.base.runtime.lazy_imports import defer_unused_imports
from kvorum.base.runtime.platforms import exit_unless_linux
from kvorum.base.runtime.utf8 import use_utf8

if __name__ == "__main__":
    exit_unless_linux()
    use_utf8()
    install_importer()
    defer_unused_imports()
    suspend_collections()  # the supervisor resumes them

from dataclasses import replace

from kvorum import API_VERSION, __version__
from kvorum.base.net.listeners import ListenFailed
from kvorum.base.net.resolver import Resolver
from kvorum.base.runtime import requirements
from kvorum.base.runtime.exit import (
    STORE_PACKAGE,
    PermanentFailure,
    StartFailed,
    exit_by_signal,
    failure_code,
    is_permanent,
    missing_package_message,
)
from kvorum.base.runtime.pinned_code import pin_code
from kvorum.base.runtime.signals import exit_on_stop_signals, ignore_hangup
from kvorum.base.runtime.systemd import notify_ready, notify_status, notify_stopping
from kvorum.base.telemetry.log import JOURNAL, Level, Logger, LogSettings
from kvorum.base.telemetry.streams import is_journal
from kvorum.base.wire.tls import UnusableFile
from kvorum.node import datadir, tls
from kvorum.node.config import Config, ProxyMode, TokenKind
from kvorum.node.datadir import DataDirError
from kvorum.node.disk_state import DirectoryChanged
from kvorum.node.eligibility import Problem
from kvorum.node.flags import Exit, parse
from kvorum.node.flags.command_line import redact_argv
from kvorum.node.flags.startup_log import DeferredLog
from kvorum.node.identity import MemberIdentity
from kvorum.node.initial_cluster import format_initial_cluster
from kvorum.node.processes import listeners
from kvorum.node.processes.data_watch import wait_until_settled
from kvorum.node.processes.supervisor import ExitStatus, Supervisor
from kvorum.node.remote.remote_cluster import RemoteCluster
from kvorum.node.start import bootstrap
from kvorum.node.start.bootstrap import RemoteLookups, RemoteOptions
from kvorum.node.start.discovery import discover
from kvorum.node.start.first_start import ClusterFull
from kvorum.node.start.interrupt import Interrupted

TRACING_PACKAGES: Final = ("opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.grpc")
"""The packages of the `tracing` extra."""


class MissingPackage(PermanentFailure):
    """The settings need a package that is not installed. The text names the remedy."""


def main() -> NoReturn:
    ignore_hangup()
    exit_on_stop_signals()
    requirements.exit_unless_supported(requirements.MEMBER)
    pin_code()
    exit_with(run(sys.argv, os.environ))


def run(argv: list[str], environ: Mapping[str, str], supervisor: Callable[..., Supervisor] = Supervisor) -> ExitStatus:
    """Runs a member until it stops. Tests pass a `supervisor` with different limits and children."""
    parsed = parse(argv, environ, lambda path: Path(path).read_bytes())
    if isinstance(parsed, Exit):
        sys.stdout.write(parsed.stdout)
        sys.stderr.write(parsed.stderr)
        sys.stdout.flush()
        _log_notes(parsed.log, parsed.log_records)
        return ExitStatus(None, parsed.code)
    config = parsed.config
    try:
        log = Logger.open(config.log)
    except OSError as error:
        failed = DeferredLog(Level.WARN, "failed to verify flags", {"error": f"cannot open the log output: {error}"})
        _log_notes(LogSettings(), (failed,))
        return ExitStatus(None, failure_code(permanent=is_permanent(error)))
    for note in parsed.log_records:
        log.log(note.level, note.msg, **note.fields)
    log.info("Running: ", args=redact_argv(argv))
    config.memory_plan.activate(config.memory_limit_bytes, log)
    try:
        return _run_member_or_proxy(config, environ, log, supervisor)
    except Interrupted as stop:
        log.info("received signal; shutting down", signal=signal.Signals(stop.signal).name)
        return ExitStatus(stop.signal)
    except MissingPackage as error:
        log.fatal("a required package is missing", error=str(error))
        return ExitStatus(None, failure_code(permanent=True))
    except (StartFailed, DataDirError, ListenFailed, OSError) as error:
        log.fatal("discovery failed", error=str(error))
        return ExitStatus(None, failure_code(permanent=is_permanent(error, DataDirError, UnusableFile)))


def exit_with(exit_status: ExitStatus) -> NoReturn:
    """Exits with the exit code or, except as pid 1, by the signal that stopped the member (S49)."""
    if exit_status.signal is not None:
        exit_by_signal(exit_status.signal)
    sys.exit(exit_status.code)


def _run_member_or_proxy(
    config: Config, environ: Mapping[str, str], log: Logger, supervisor: Callable[..., Supervisor]
) -> ExitStatus:
    if not datadir.is_proxy(config.data_dir, config.wal_path, config.v2_proxy.mode is not ProxyMode.OFF, log):
        try:
            return _run_member(config, environ, log, supervisor)
        except ClusterFull:
            if config.v2_discovery is None or not config.v2_discovery.falls_back_to_proxy:
                raise
            log.warn("discovery cluster is full, falling back to proxy")
    if config.audit is not None:
        raise PermanentFailure("the v2 proxy has no audit log: set --audit-log-path only on the members")
    from kvorum.node.v2proxy import process  # lazy: rarely needed

    return ExitStatus(process.run(config, environ, log))


def _run_member(
    config: Config, environ: Mapping[str, str], log: Logger, supervisor: Callable[..., Supervisor]
) -> ExitStatus:
    check_packages(config)
    warn_if_slow_crc32c(log)
    last_run: ExitStatus | None = None
    while last_run is None or (last_run.must_rejoin and last_run.signal is None):
        if last_run is not None and config.join is None:  # the flag was meant for the data that the member started with
            config = replace(config, force_new_cluster=False)
        try:
            last_run = _lock_and_serve(config, environ, log, supervisor, last_run)
        except DirectoryChanged:
            log.warn("the data directory has changed; reading it again", data_dir=config.data_dir)
            wait_until_settled(config)
            last_run = ExitStatus(None, must_rejoin=True)
    if last_run.error:
        text = "the member cannot continue" if last_run.had_served else "the member could not be started"
        log.fatal(text, error=last_run.error)
    return last_run


def _lock_and_serve(
    config: Config,
    environ: Mapping[str, str],
    log: Logger,
    supervisor: Callable[..., Supervisor],
    last_run: ExitStatus | None,
) -> ExitStatus:
    """Each run prepares and locks the data directory, which may not be that of the last run."""
    datadir.prepare(config.data_dir, config.wal_dir, log)
    lock_fd = datadir.lock(config.data_dir)
    try:
        if config.audit is not None:
            config.audit.check_writable()
        tls.prepare(config, log)
        if config.auth_tokens.kind is TokenKind.JWT:
            from kvorum.node.front.auth.jwt_tokens import check_keys  # lazy: slow to import and rarely needed

            try:
                check_keys(config.auth_tokens, log)
            except StartFailed as error:
                raise PermanentFailure(str(error)) from None
        return _serve(config, environ, log, supervisor, lock_fd, last_run)
    finally:
        os.close(lock_fd)


def _serve(
    config: Config,
    environ: Mapping[str, str],
    log: Logger,
    supervisor: Callable[..., Supervisor],
    lock_fd: int,
    last_run: ExitStatus | None,
) -> ExitStatus:
    """Runs the member under one ID. `last_run` is the result of the previous run in this process."""
    bound = listeners.bind(listeners.configured_listeners(config), config.socket_reuse_port)
    try:
        _install_staged_restore(config)
        if config.join is None:
            identity = bootstrap.load_or_create_identity(config, _remote_lookups(config, log), log)
        else:
            from kvorum.node.join.server import wait_for_identity  # lazy: only --join needs it

            if last_run is None:
                bootstrap.check_members_to_join(config, config.join.peer_urls, _remote_lookups(config, log))
            identity = wait_for_identity(config, bound, last_run, log, partial(notify_status, environ, log))
            _install_staged_restore(config)
        listeners.listen(bound)
        _log_start(config, identity, log)
        log.info(
            "restarting local member" if datadir.has_wal(config.wal_path) else "starting local member",
            local_member_id=f"{identity.member_id:x}",
            cluster_id=f"{identity.cluster_id:x}",
        )
        on_ready = partial(notify_ready, environ, log)
        on_stopping = partial(notify_stopping, environ, log)
        # After that finding, the wait above ends only once a registered URL has reached this member.
        is_confirmed = last_run is not None and last_run.finding.problem is Problem.OTHER_ADDRESS
        return supervisor(
            config,
            identity,
            bound,
            lock_fd,
            log,
            on_ready=on_ready,
            on_stopping=on_stopping,
            is_address_confirmed=is_confirmed,
        ).run()
    finally:
        listeners.close(bound)


def check_packages(config: Config) -> None:
    """Checks that the optional packages that these settings need are installed. Raises StartFailed."""
    if not _is_installed(STORE_PACKAGE):
        raise MissingPackage(missing_package_message(STORE_PACKAGE))
    if config.tracing is not None and not all(map(_is_installed, TRACING_PACKAGES)):
        from kvorum.base.runtime.extras import archive_advice

        advice = archive_advice("tracing") or "pip install 'kvorum[tracing]'"
        raise MissingPackage(f"--enable-distributed-tracing needs OpenTelemetry: {advice}")


def warn_if_slow_crc32c(log: Logger) -> None:
    import google_crc32c  # here, so that --help and invalid flags need no server package

    if google_crc32c.implementation != "c":
        log.warn(
            "google-crc32c runs without its C extension; WAL checksums are hundreds of times slower",
            remedy="use a system with glibc, or install the crc32c C library and a compiler, "
            "then reinstall google-crc32c with pip's --no-cache-dir",
        )


def _is_installed(package: str) -> bool:
    try:
        return find_spec(package) is not None
    except ModuleNotFoundError:  # the parent package is missing too
        return False


def _remote_lookups(config: Config, log: Logger) -> RemoteLookups:
    return RemoteLookups(partial(_query_peers, config, log), Resolver(log), partial(discover, config, log))


def _query_peers(config: Config, log: Logger, urls: Sequence[str], options: RemoteOptions) -> RemoteCluster | None:
    if not urls:
        return None
    from kvorum.node.remote import remote_http  # lazy: slow to import and rarely needed

    try:
        return remote_http.fetch_cluster(urls, config.peer_tls, options.timeout_s, log, options.log_level)
    except OSError as error:
        raise StartFailed(f"cannot load the peer TLS files: {error}") from None


def _install_staged_restore(config: Config) -> None:
    """Completes a `cluster init --from` that has been committed, now or before a crash."""
    if any(Path(config.data_dir, name).exists() for name in (datadir.STAGING, datadir.ETCD_COPY)):
        from kvorum.node.join.restored import install_staged  # lazy: it loads the WAL's libraries

        install_staged(config)


def _log_start(config: Config, identity: MemberIdentity, log: Logger) -> None:
    log.info(
        "starting an etcd server",
        etcd_version=API_VERSION,
        kvorum_version=__version__,
        name=config.name,
        data_dir=config.data_dir,
        wal_dir=config.wal_dir,
        member_id=f"{identity.member_id:x}",
        cluster_id=f"{identity.cluster_id:x}",
        founder=identity.bootstrapped,
        front_workers=config.front_workers,
        heartbeat_interval_s=config.heartbeat_interval_s,
        election_timeout_s=config.election_timeout_s,
        snapshot_count=config.snapshot_count,
        max_wals=config.max_wals,
        quota_backend_bytes=config.quota_backend_bytes,
        listen_peer_urls=[str(url) for url in config.listen_peer_urls],
        listen_client_urls=[str(url) for url in config.listen_client_urls],
        listen_metrics_urls=[str(url) for url in config.listen_metrics_urls],
        advertise_client_urls=[str(url) for url in config.advertise_client_urls],
        initial_advertise_peer_urls=[str(url) for url in config.initial_advertise_peer_urls],
        initial_cluster=format_initial_cluster(dict(config.initial_cluster)),
        initial_cluster_state=str(config.initial_cluster_state),
        initial_cluster_token=config.initial_cluster_token,
        auto_compaction_mode=str(config.auto_compaction.mode),
        feature_gates=sorted(config.feature_gates),
    )


def _log_notes(settings: LogSettings, notes: tuple[DeferredLog, ...]) -> None:
    """Logs why the settings are invalid, which is the last note. etcd makes that a warning. In the journal it is an
    error, so that `journalctl --priority err` shows why the unit has failed."""
    if not notes:
        return
    try:
        log = Logger.open(settings)
    except OSError:
        log = Logger.open(LogSettings())
    *earlier, reason = notes
    for note in earlier:
        log.log(note.level, note.msg, **note.fields)
    in_journal = JOURNAL in settings.outputs or is_journal(2)
    log.log(max(reason.level, Level.ERROR) if in_journal else reason.level, reason.msg, **reason.fields)


if __name__ == "__main__":
    main()
