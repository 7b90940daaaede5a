"""Plans `install member --from-etcd` and its abort. docs/internals/installer.md explains the order of the steps."""

import json
from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import member_file, own_files, plan, removal, renewal, steps
from kvorum.install.changes import Changes, is_unedited
from kvorum.install.configure import Request
from kvorum.install.interfaces import Etcd, EtcdOptions, EtcdPeer, Machine
from kvorum.install.layout import ETC, MEMBER, SNAPSHOT
from kvorum.install.units import installed_unit
from kvorum.node.datadir import ETCD_COPY
from kvorum.node.join.etcd_copy import AGREED, SUMMARY

RECORD: Final = f"{ETC}/etcd.json"
"""An `Etcd`, from before its stop."""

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


def _read_record(changes: Changes) -> Etcd | None:
    data = changes.read(RECORD)
    try:
        return None if data is None else Etcd(**json.loads(data))
    except ValueError, TypeError:
        raise CommandFailed(f"{RECORD} is damaged") from None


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
    etcd = _read_record(changes)
    stage = _stage(machine, etcd) if etcd else Stage.ETCD_MAY_RUN
    if etcd and stage is Stage.REPLACED:
        _check_no_rollback(machine, etcd)
        changes.notes.append("kvorum has replaced etcd on this machine already.")
        plan.install_role(changes, request)
        return
    _check_request(changes, request, etcd)
    is_stopped = etcd is not None and stage is Stage.FENCED and not machine.unit(etcd.unit).is_running
    if etcd is None or not is_stopped:
        member_dir = etcd.member_dir if etcd else request.given.get("data-dir", MEMBER.state_dir)
        etcd = _survey(changes, request, options)._replace(member_dir=member_dir)
        changes.remove(f"{member_dir}/{SUMMARY}")  # etcd has run since any earlier copy.
        changes.write(RECORD, json.dumps(etcd._asdict(), indent=2) + "\n")
    stopping: list[steps.Step] = []
    if not (is_stopped and machine.info(f"{etcd.member_dir}/{SUMMARY}")):
        fence = steps.Write(etcd.fence, _FENCE_TEXT.format(path=etcd.fence).encode())
        user = installed_unit(changes, MEMBER).user if changes.read(MEMBER.unit_file) else MEMBER.user
        stopping = [fence, steps.RELOAD, steps.StopEtcd(etcd.unit, etcd.fence), steps.CopyEtcd(etcd, user)]
    is_installed = is_stopped and changes.read(MEMBER.settings_file)
    given = request.given if is_installed else {**etcd.settings, "data-dir": etcd.member_dir, **request.given}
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
        if request.given.get("data-dir", etcd.member_dir) != etcd.member_dir:
            raise CommandFailed(f"the copy of etcd is in {etcd.member_dir}: to change --data-dir, use --abort first")
        return
    data_dir = request.given.get("data-dir", MEMBER.state_dir)
    has_settings = changes.text(MEMBER.settings_file) not in ("", request.release.templates["member.yaml"])
    if has_settings or changes.machine.info(f"{data_dir}/member"):
        raise CommandFailed(
            "this machine has a kvorum member already",
            hint=f"To replace etcd instead, uninstall it, and move {MEMBER.settings_file} and {data_dir} away.",
        )


def _survey(changes: Changes, request: Request, options: EtcdOptions) -> Etcd:
    etcd, obstacles, warnings = changes.machine.survey_etcd(options, request.given, request.client)
    if obstacles:
        listed = "".join(f"\n- {obstacle}" for obstacle in obstacles)
        raise CommandFailed(f"etcd cannot be replaced yet:{listed}", hint="Nothing was changed, and etcd still runs.")
    changes.notes += [f"Warning: {warning}." for warning in warnings]
    if "trusted-ca-file" not in etcd.settings:
        changes.notes.append("Warning: like etcd, the member requires no client certificate.")
    return etcd


def abort(changes: Changes) -> None:
    """Removes the member, and starts etcd again. Raises CommandFailed if kvorum may have served."""
    machine = changes.machine
    etcd = _read_record(changes)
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
    for path in (own_files.ROOT_ENV, SNAPSHOT.settings_file):
        if is_unedited(changes.text(path)):
            changes.remove(path)
    changes.remove(etcd.fence)
    changes.steps += [steps.RELOAD, steps.Systemctl(f"start --no-block {etcd.unit}")]
    changes.steps += [steps.DeleteTree(own_files.DIRECTORY), steps.DeleteTree(f"{etcd.member_dir}/{ETCD_COPY}")]
    changes.remove(RECORD)
    changes.notes.append("Next: run this on etcd's other machines. etcd serves once most of its members run.")


def check_abort(machine: Machine, etcd: Etcd, *, withdraws: bool) -> None:
    """Raises CommandFailed unless kvorum has not served. With `withdraws` and a stopped member, it never will.

    A commit needs the agreement of every member, so one that has never agreed need not ask the others.
    """
    if _stage(machine, etcd) is Stage.REPLACED:
        raise CommandFailed("kvorum's cluster has been created, so etcd must not start again", hint=_ROLL_BACK)
    if machine.info(f"{etcd.member_dir}/{AGREED}"):
        config = member_file.parse(machine.read(MEMBER.settings_file) or b"").config
        check_others(machine.query_others(config, etcd.cluster_id, withdraws=withdraws))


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
