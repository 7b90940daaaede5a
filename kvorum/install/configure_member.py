"""Validates a member's new settings, and plans member.yaml and the other files that they need."""

from collections.abc import Sequence
from pathlib import PurePath
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.telemetry.log import Level
from kvorum.install import (
    credentials,
    defaults,
    env_file,
    files,
    history,
    member_file,
    mistakes,
    new_cluster,
    own_files,
    peer_secret,
    sandbox,
)
from kvorum.install.changes import Changes
from kvorum.install.configure import Configured, Request, Settings, accepted_settings, merge, with_defaults
from kvorum.install.interfaces import Machine, Peers, Release, Values
from kvorum.install.layout import BACKUP, MEMBER, SNAPSHOT
from kvorum.install.member_file import has_data
from kvorum.install.record import Record
from kvorum.install.steps import MakeDirectory
from kvorum.install.units import Unit, write_unit
from kvorum.node.config import Config
from kvorum.node.datadir import ETCD_COPY
from kvorum.node.flags.protections import is_local
from kvorum.node.flags.startup_log import DeferredLog
from kvorum.node.flags.table import SECRETS

END_RECOVERY: Final = "kvorum install member --force-new-cluster=false --skip-lock"


def configure(changes: Changes, request: Request, unit: Unit, record: Record) -> Configured:
    """Plans the member's files. Raises CommandFailed if the new settings are invalid or unsafe."""
    machine = changes.machine
    given = request.given
    data = _settings_file(changes, request.release)
    old = member_file.read(data)
    peer_secret.check_removals(given, old)
    before = _config_before(data, given)
    is_first = not (_was_installed(machine, record, old) or has_data(machine, before))
    values = with_defaults(MEMBER, unit, old, given, machine.memory_bytes, is_first=is_first)
    if is_first:
        defaults.check_first_flags(MEMBER, values, without_mtls=changes.without_mtls or request.replaces_etcd)

    variables = unit.variables(changes)
    config, log_records = member_file.parse(
        member_file.edit(data, values), unit.arguments("kvorum", variables), variables
    )
    if is_first and not (changes.without_mtls or request.replaces_etcd):
        _check_every_client_is_verified(config)
    accepted = accepted_settings(request, record, Settings(old, given, values, is_first))
    mistakes.report(changes, mistakes.in_member(values, accepted, given), accepted, values)
    running = config if is_first else before
    findings = machine.check_member(config, values)
    mistakes.report(changes, findings.mistakes, accepted, values)
    peers = Peers() if request.replaces_etcd else machine.peers(running if has_data(machine, running) else config)
    _check_recovery(running, config, given, peers)
    peer_secret.check_stage(machine, running, config)
    _check_data_is_kept(machine, running, config, given)

    placed = _place_inputs(changes, request, unit, values, old)
    values |= placed
    if "auth-token" in placed:  # The member reads copies of its keys.
        findings = findings._replace(files={})
    if config.join and request.client.get("cert") and own_files.RESTORE_ALLOWED_CN not in given:
        values = own_files.allow_restore(changes, values)
    sandbox.provide(changes, MEMBER, unit, values, findings)
    outputs = files.place_outputs(changes, MEMBER, unit, values, values if is_first else given)
    settings = Settings(old, given, values, is_first)
    if request.replaces_etcd:
        keeps_marker = False
        _prepare_for_copy(changes, config, unit.user)
    else:
        values, keeps_marker = new_cluster.apply_defaults(changes, settings, running, config, peers, unit.user)
    next_config = _write_settings(changes, unit, data, values)
    history.report(changes, MEMBER, record, old, values)
    if not keeps_marker:
        changes.remove(new_cluster.marker_path(config))
    write_unit(changes, MEMBER, unit, outputs)

    warnings = [record for record in log_records if record.level >= Level.WARN]
    changes.notes += map(_warning_text, warnings)
    is_in_cluster = has_data(machine, running) or machine.unit(MEMBER.unit).is_ready
    return Configured(
        startup_inputs=sorted(values.items()),
        # A recovery begins only without a leader, so there is no quorum to protect.
        member=running if is_in_cluster and not config.force_new_cluster else None,
        peers=peers,
        unknown_keys=_unknown_keys(warnings),
        awaits_init=config.join is not None and not (is_in_cluster or peers.has_data),
        files=(new_cluster.marker_path(config),),
        settings=history.for_record(values),
        next_member=next_config,
    )


def _place_inputs(changes: Changes, request: Request, unit: Unit, values: Values, old: Values) -> dict[str, str]:
    """Returns the paths at which the member finds its files."""
    copies: dict[str, str] = {}
    if "cluster-secret" in values:
        if request.client:
            raise CommandFailed("a member with a cluster secret issues root's certificate: omit --cert and --cacert")
    elif request.client or request.replaces_etcd or changes.read(own_files.SOURCES):
        copies = own_files.follow(changes, request.given, request.client, unit.user)
    others = {name: value for name, value in values.items() if name not in copies}
    return copies | files.place_inputs(changes, MEMBER, unit, others, old, request.given)


def _prepare_for_copy(changes: Changes, config: Config, user: str) -> None:
    """The copy's directory precedes the settings, so that the member can never start as an ordinary empty one."""
    for directory in (config.data_dir, f"{config.data_dir}/{ETCD_COPY}"):
        if changes.machine.info(directory) is None:
            changes.add(MakeDirectory(directory, user))


def _settings_file(changes: Changes, release: Release) -> bytes:
    """Returns member.yaml, unless it is the unused example that a manual installation puts on every machine."""
    machine = changes.machine
    data = changes.read(MEMBER.settings_file) or b""
    is_example = data == release.templates["member.yaml"].encode()
    is_used = machine.unit(MEMBER.unit).is_in_use or machine.info(f"{MEMBER.state_dir}/member/identity")
    return b"" if is_example and not is_used else data


def _was_installed(machine: Machine, record: Record, old: Values) -> bool:
    return bool(old) and (bool(record.version) or machine.unit(MEMBER.unit).is_in_use)


def _config_before(data: bytes, given: Values) -> Config:
    try:
        return member_file.parse(data).config
    except CommandFailed:  # The given flags may complete or correct the file.
        return member_file.parse(member_file.edit(data, merge(member_file.read(data), given))).config


def _check_every_client_is_verified(config: Config) -> None:
    """A CA file does not protect a listener without TLS. One that only this machine can reach is accepted."""
    for url in (*config.listen_client_urls, *config.listen_client_http_urls):
        if not (url.is_secure or is_local([url])):
            raise CommandFailed(
                f"{url} has no TLS, so it requires no client certificate", hint=defaults.WITHOUT_MTLS_HINT
            )


def _check_recovery(running: Config, config: Config, given: Values, peers: Peers) -> None:
    """Raises CommandFailed unless --force-new-cluster is both intended and harmless."""
    if not config.force_new_cluster:
        return
    if "force-new-cluster" not in given:
        text = "the member has force-new-cluster, so a restart would remove all other members"
        raise CommandFailed(text, hint=f"Run `{END_RECOVERY}` first.")
    if peers.has_leader:
        hint = f"To finish a recovery, run `{END_RECOVERY}`." if running.force_new_cluster else ""
        raise CommandFailed("the cluster has a leader, so --force-new-cluster would split it", hint=hint)


def _check_data_is_kept(machine: Machine, running: Config, config: Config, given: Values) -> None:
    """Raises CommandFailed if the member would start without its data, or create a cluster by accident."""
    has_wal = config.wal_path == running.wal_path or machine.entries(str(PurePath(MEMBER.state_dir, config.wal_path)))
    if has_data(machine, running) and not (has_data(machine, config) and has_wal):
        raise CommandFailed(
            f"the member has data in {running.data_dir}, and would start without it or its WAL",
            hint="Stop it and move the files first.",
        )
    if config.data_dir != running.data_dir and machine.info(f"{running.data_dir}/{ETCD_COPY}"):
        raise CommandFailed(f"the member has etcd's data in {running.data_dir}, and would start without it")
    is_bootstrap = config.join is None and not has_data(machine, config)
    if is_bootstrap and "initial-cluster-state" not in given:
        raise CommandFailed(
            "a member without data and without --join would create a cluster when it starts",
            hint="Use `kvorum install member` with --address and --join, or with --initial-cluster-state.",
        )


def _write_settings(changes: Changes, unit: Unit, old_data: bytes, values: Values) -> Config:
    data = member_file.edit(old_data, values)
    config = member_file.parse(data).config
    _warn_of_old_backup_endpoints(changes, config)
    credentials.provide(changes, config, unit.user)
    own_files.write_environments(changes, config)
    has_password = bool(SECRETS & values.keys())
    changes.write(MEMBER.settings_file, data, unit.user if has_password else "")
    return config


def _warn_of_old_backup_endpoints(changes: Changes, config: Config) -> None:
    """The backup beside a member has a copy of its endpoints, which only `install backup` changes."""
    endpoints = env_file.read(changes.text(BACKUP.settings_file)).get("KVORUMCTL_ENDPOINTS", "")
    installed = env_file.read(changes.text(SNAPSHOT.settings_file)).get("ETCDCTL_ENDPOINTS")
    current = ",".join(credentials.client_urls(config))
    if endpoints == installed != current:
        changes.notes.append(f"The backup has the old endpoints. Run `kvorum install backup --endpoints={current}`.")


def _warning_text(record: DeferredLog) -> str:
    return " ".join(["Warning:", record.msg, *map(repr, record.fields.values())])


def _unknown_keys(warnings: Sequence[DeferredLog]) -> tuple[str, ...]:
    return tuple(str(record.fields["key"]) for record in warnings if record.msg.startswith("unknown key"))
