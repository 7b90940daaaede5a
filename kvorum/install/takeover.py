"""Plans `install member --from-etcd` and its abort. docs/internals/installer.md explains the order of the steps."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import (
    etcd_directives,
    etcd_disks,
    etcd_record,
    member_file,
    own_files,
    peer_secret,
    plan,
    removal,
    renewal,
    steps,
)
from kvorum.install.changes import Changes, is_unedited
from kvorum.install.configure import Request
from kvorum.install.interfaces import Etcd, EtcdOptions, EtcdPeer, Machine
from kvorum.install.layout import ETCD_DROP_IN, MEMBER, SNAPSHOT
from kvorum.install.units import installed_unit, unit_for
from kvorum.node.datadir import ETCD_COPY
from kvorum.node.join.etcd_copy import AGREED, SUMMARY

_DEFAULT_UNIT: Final = "etcd"
_DIRECTORY_FLAGS: Final = ("data-dir", "wal-dir")
_FENCE_TEXT: Final = """\
# kvorum has replaced this etcd, whose data is outdated as soon as kvorum serves. Do not delete this file.
# Until then, `kvorum install member --from-etcd --abort` returns to etcd.
[Unit]
ConditionPathExists=!{path}
"""
_ROLL_BACK: Final = "etcd's data may lack writes. To return to etcd, see the manual's page on migration."


class Stage(Enum):
    ETCD_MAY_RUN = auto()
    FENCED = auto()
    REPLACED = auto()
    """The member has been part of a cluster, even if it has lost that data since."""


def _record_for(changes: Changes, named_unit: str) -> Etcd | None:
    """Returns the record of the requested etcd. Raises CommandFailed if the member replaces another one."""
    machine = changes.machine
    etcd = etcd_record.read(changes)
    unit = machine.unit_name(named_unit or _DEFAULT_UNIT)
    if etcd is None or unit == etcd.unit or not (named_unit or machine.unit(unit).is_running):
        return etcd
    if _stage(machine, etcd) is Stage.ETCD_MAY_RUN and not changes.read(MEMBER.settings_file):
        return None  # The operator has returned to that etcd.
    raise CommandFailed(
        f"a machine has one kvorum member, and this one's takes the place of {etcd.unit}, not of {unit}",
        hint=f"To move {unit} into the same cluster, save a snapshot of it, and run "
        "`kvorumctl keyspace import NAME FILE`. See the manual's page on keyspaces.",
    )


def _stage(machine: Machine, etcd: Etcd) -> Stage:
    """The copy's directory is created before the fence, and the member deletes it after its commit."""
    if machine.info(f"{etcd.member_dir}/member/identity"):
        return Stage.REPLACED
    if machine.info(etcd.fence) is None:
        return Stage.ETCD_MAY_RUN
    return Stage.FENCED if machine.info(f"{etcd.member_dir}/{ETCD_COPY}") else Stage.REPLACED


def install(changes: Changes, request: Request, options: EtcdOptions) -> None:
    """Installs the member, stops and fences etcd, and starts the member with a copy of etcd's data."""
    machine = changes.machine
    directories = {flag: machine.real_path(request.given[flag]) for flag in _DIRECTORY_FLAGS if flag in request.given}
    request = request._replace(given={**request.given, **directories})
    etcd = _record_for(changes, options.unit)
    stage = _stage(machine, etcd) if etcd else Stage.ETCD_MAY_RUN
    if etcd and stage is Stage.REPLACED:
        _check_no_rollback(machine, etcd)
        changes.notes.append("kvorum has replaced etcd on this machine already.")
        plan.install_role(changes, request)
        return
    _check_request(changes, request, etcd)
    is_stopped = etcd is not None and stage is Stage.FENCED and not machine.unit(etcd.unit).is_running
    if etcd is None or not is_stopped:
        etcd = _survey(changes, request, options, etcd)
        changes.remove(f"{etcd.member_dir}/{SUMMARY}")  # etcd has run since any earlier copy.
    stopping: list[steps.Step] = []
    if not (is_stopped and machine.info(f"{etcd.member_dir}/{SUMMARY}")):
        fence = steps.Write(etcd.fence, _FENCE_TEXT.format(path=etcd.fence).encode())
        user = installed_unit(changes, MEMBER).user if changes.read(MEMBER.unit_file) else MEMBER.user
        stopping = [fence, steps.RELOAD, steps.StopEtcd(etcd), steps.CopyEtcd(etcd, user)]
    is_installed = is_stopped and changes.read(MEMBER.settings_file)
    settings = peer_secret.settings_from_etcd(etcd.settings, request.given)
    given = request.given if is_installed else {**settings, **etcd.member_directories, **request.given}
    plan.install_role(changes, request._replace(given=given, replaces_etcd=True, before_start=stopping))
    changes.notes[-1] = (
        f"Next: run this on etcd's other machines. Then run `. {own_files.ROOT_ENV}` and "
        "`kvorumctl cluster init --from-etcd` on one of them."
    )


def _check_no_rollback(machine: Machine, etcd: Etcd) -> None:
    """A rollback stops the member and deletes the fence, after which etcd has the current data."""
    if machine.info(etcd.fence) is None and not machine.unit(MEMBER.unit).is_running:
        raise CommandFailed(
            f"{etcd.member_dir} has data from an earlier migration, which may lack etcd's later writes",
            hint=f"If you have returned to etcd, move it and {MEMBER.settings_file} away on every machine. "
            "Otherwise, omit --from-etcd.",
        )


def _check_request(changes: Changes, request: Request, etcd: Etcd | None) -> None:
    for name in request.given.keys() & {"join", "address", "cluster-secret", "enable-auth", "force-new-cluster"}:
        raise CommandFailed(f"--from-etcd keeps etcd's members and clients, so it cannot be combined with --{name}")
    if etcd is not None:
        data_dir = changes.machine.real_path(etcd.member_dir)
        if request.given.get("data-dir", data_dir) != data_dir:
            raise CommandFailed(f"the copy of etcd is in {etcd.member_dir}: to change --data-dir, use --abort first")
        return
    if changes.text(MEMBER.settings_file) not in ("", request.release.templates["member.yaml"]):
        raise _has_member(request.given.get("data-dir", MEMBER.state_dir))


def _has_member(data_dir: str) -> CommandFailed:
    return CommandFailed(
        "this machine has a kvorum member already",
        hint=f"To replace etcd instead, uninstall it, and move {MEMBER.settings_file} and {data_dir} away.",
    )


def _survey(changes: Changes, request: Request, options: EtcdOptions, earlier: Etcd | None) -> Etcd:
    """Records the running etcd and the directives of its unit. Raises CommandFailed with all obstacles."""
    machine = changes.machine
    unit = earlier.unit if earlier else machine.unit_name(options.unit or _DEFAULT_UNIT)
    survey = machine.survey_etcd(options._replace(unit=unit), request.given, request.client)
    etcd = etcd_disks.place(machine, survey.etcd, {**(earlier.member_directories if earlier else {}), **request.given})
    obstacles = list(etcd_disks.obstacles(machine, etcd, survey.database_bytes))
    if not (earlier or obstacles) and machine.info(f"{etcd.member_dir}/member"):
        raise _has_member(etcd.member_dir)
    member_unit = unit_for(changes, request.release, MEMBER)
    carried = etcd_directives.carry_over(unit, survey.unit, member_unit, options.dropped_directives)
    if obstacles := [*survey.obstacles, *obstacles, *carried.obstacles]:
        listed = "".join(f"\n- {obstacle}" for obstacle in obstacles)
        raise CommandFailed(f"etcd cannot be replaced yet:{listed}", hint="Nothing was changed, and etcd still runs.")
    changes.notes += [f"Warning: {warning}." for warning in survey.warnings]
    changes.notes += [*carried.notes, *etcd_disks.notes(etcd)]
    if "trusted-ca-file" not in etcd.settings:
        changes.notes.append("Warning: like etcd, the member requires no client certificate.")
    etcd_record.write(changes, etcd)
    changes.generate(ETCD_DROP_IN, carried.drop_in)
    return etcd


def abort(changes: Changes, unit: str = "") -> None:
    """Removes the member, and starts etcd again. Raises CommandFailed if kvorum may have served."""
    machine = changes.machine
    etcd = _record_for(changes, unit) if unit else etcd_record.read(changes)
    if etcd is None:
        changes.notes.append("Next: nothing. kvorum has not stopped an etcd on this machine.")
        return
    check_abort(machine, etcd, withdraws=False)
    if machine.unit(MEMBER.unit).is_in_use:
        changes.steps.append(steps.Systemctl(f"disable --now {MEMBER.unit}"))
    changes.steps.append(steps.Withdraw(etcd))
    changes.remove(f"{etcd.member_dir}/{SUMMARY}")
    changes.steps.append(steps.DeleteTree(f"{etcd.member_dir}/member"))
    if machine.info(f"{etcd.member_dir}/{ETCD_COPY}"):  # The member may agree between this plan and its stop.
        changes.steps.append(steps.Remove(f"{etcd.member_dir}/{AGREED}"))
    removal.remove_units(changes, MEMBER)
    renewal.remove_timer(changes)
    changes.remove(MEMBER.settings_file)
    changes.remove(MEMBER.record_file)
    for path in (own_files.ROOT_ENV, SNAPSHOT.settings_file, ETCD_DROP_IN):
        if is_unedited(changes.text(path)):
            changes.remove(path)
    changes.remove(etcd.fence)
    changes.steps += [steps.RELOAD, steps.Systemctl(f"start --no-block {etcd.unit}")]
    changes.steps += [steps.DeleteTree(own_files.DIRECTORY), steps.DeleteTree(f"{etcd.member_dir}/{ETCD_COPY}")]
    changes.remove(etcd_record.RECORD)
    changes.notes.append("Next: run this on etcd's other machines. etcd serves once most of its members run.")


def check_abort(machine: Machine, etcd: Etcd, *, withdraws: bool) -> None:
    """Raises CommandFailed unless kvorum has not served. With `withdraws` and a stopped member, it never will.

    A commit needs the agreement of every member, so one that has never agreed need not ask the others.
    """
    if _stage(machine, etcd) is Stage.REPLACED:
        raise CommandFailed("kvorum's cluster has been created, so etcd must not start again", hint=_ROLL_BACK)
    if machine.info(f"{etcd.member_dir}/{AGREED}"):
        config = member_file.parse(machine.read(MEMBER.settings_file) or b"").config
        check_others(peer_secret.query_others(machine, config, etcd, withdraws=withdraws))


def check_others(others: Mapping[str, EtcdPeer]) -> None:
    """Raises CommandFailed unless no member is known to have committed, and too few remain to form a quorum."""
    for url, state in others.items():
        if state is EtcdPeer.COMMITTED:
            raise CommandFailed(f"the member at {url} has created kvorum's cluster", hint=_ROLL_BACK)
    unknown = [url for url, state in others.items() if state is EtcdPeer.UNKNOWN]
    if len(unknown) > (len(others) + 1) // 2:
        raise CommandFailed(
            f"kvorum may have served: neither etcd nor a waiting member responds at {', '.join(unknown)}",
            hint="Start those machines, and run this command again.",
        )
