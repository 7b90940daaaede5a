"""Executes the steps of a plan on this machine."""

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.http import Connection
from kvorum.base.runtime.durable_files import durable_file, sync_entry
from kvorum.install import etcd_data, etcd_unit, steps, takeover
from kvorum.install.cluster import HEALTH_WAIT_S, RestartLock
from kvorum.install.file_list import copy_listed
from kvorum.install.host import Host, account
from kvorum.install.layout import ETC, MEMBER, RELEASES, UNITS, is_within
from kvorum.install.safety import go_back_advice
from kvorum.install.systemctl import run, unit_properties

POLL_S: Final = 0.2
SHORT_WAIT_S: Final = 15.0
"""For a server that may be waiting for machines that are not installed yet."""
SERVE_WAIT_S: Final = 90.0


def report(text: str) -> None:
    print(f"  {text}", flush=True)


def execute(plan: Iterable[steps.Step], *, dry_run: bool) -> None:
    """Prints each step, and runs it unless this is a dry run."""
    if dry_run:
        _rehearse(plan)
    else:
        _run(plan)


def _rehearse(plan: Iterable[steps.Step]) -> None:
    for step in plan:
        _announce(step)
        if isinstance(step, steps.Lock):
            with ExitStack() as stack:
                RestartLock(step, stack, report).check()


def _run(plan: Iterable[steps.Step]) -> None:
    with ExitStack() as stack:
        lock = None
        for step in plan:
            if lock and step == steps.Unlock(awaits_health=True):
                lock.await_health()
            _announce(step)
            match step:
                case steps.Lock():
                    lock = RestartLock(step, stack, report)
                    lock.acquire()
                case steps.Unlock():
                    stack.close()
                    lock = None
                case steps.AwaitReady():
                    serve_wait_s = HEALTH_WAIT_S if lock else SERVE_WAIT_S
                    _await_ready(step, serve_wait_s if step.must_serve else SHORT_WAIT_S)
                case steps.Restart() | steps.Systemctl() if lock:
                    lock.check_held()
                    apply(step)
                case _:
                    apply(step)


def _announce(step: steps.Step) -> None:
    if str(step):
        report(str(step))


def apply(step: steps.Step) -> None:
    match step:
        case steps.CopyRelease(source, path):
            _copy_release(Path(source), Path(path))
        case steps.DeleteRelease(path):
            assert Path(path).parent == Path(RELEASES), path
            # A release that is half deleted must not pass for a whole one.
            shutil.rmtree(Path(path).rename(f"{path.removesuffix('.part')}.part"))
        case steps.AddUser(name):
            run("groupadd", "--system", "--force", name)
            run("useradd", "--system", f"--gid={name}", "--home-dir=/nonexistent", "--shell=/usr/sbin/nologin", name)
        case steps.MakeDirectory(path, owner):
            _make_parents(Path(path)).mkdir(0o700, exist_ok=True)
            os.chown(path, *account(owner))
            sync_entry(Path(path))
        case steps.Own(path, owner):
            _own(Path(path), owner)
        case steps.MakePrivate(path, owner):
            run("chmod", "--recursive", "go=", path)
            run("chown", "--recursive", "--no-dereference", "{}:{}".format(*account(owner)), path)
        case steps.Write(path, content, owner):
            _write(path, content, owner)
        case steps.Link(path, target):
            link = _make_parents(Path(f"{path}.part"))
            link.unlink(missing_ok=True)
            link.symlink_to(target)
            sync_entry(link.replace(path))
        case steps.Remove(path):
            Path(path).unlink(missing_ok=True)
            sync_entry(Path(path))
        case steps.Systemctl(arguments):
            run("systemctl", *arguments.split())
        case steps.Restart(unit):
            _restart(unit)
        case _:
            _apply_for_etcd(step)


def _apply_for_etcd(step: steps.Step) -> None:
    match step:
        case steps.StopEtcd(etcd):
            etcd_unit.stop(etcd.unit, etcd.fence, may_kill=etcd_data.survives_kill(etcd))
        case steps.CopyEtcd(etcd, owner):
            copy = etcd_data.copy_data(etcd, etcd.member_dir, account(owner))
            report(f"its log ends at term {copy.last_term}, index {copy.last_index}")
        case steps.Withdraw(etcd):
            try:
                takeover.check_abort(Host(), etcd, withdraws=True)
            except CommandFailed:
                run("systemctl", "enable", "--now", "--no-block", MEMBER.unit)
                raise
        case steps.DeleteTree(path):
            if Path(path).exists():
                shutil.rmtree(path)
                sync_entry(Path(path))
        case _:
            raise AssertionError(step)


def _own(path: Path, owner: str) -> None:
    if any(part.is_symlink() and part.lstat().st_uid for part in (path, *path.parents)):
        raise CommandFailed(f"{path} leads through a link that is not root's: change its owner yourself")
    top = path.resolve()
    top.chmod(top.stat().st_mode & 0o700)
    run("chown", "--recursive", "{}:{}".format(*account(owner)), str(top))


def _write(path: str, content: bytes, owner: str) -> None:
    file = _make_parents(Path(path))
    mode = 0o600 if owner else 0o644
    # Only root makes links there, whereas a server could redirect a write in its own directories.
    follow = str(file.parent) == ETC or is_within(path, UNITS)
    with durable_file(file, mode, follow_links=follow, keep_permissions=not owner) as output:
        if owner:
            os.fchown(output.fileno(), *account(owner))
        output.write(content)


def _make_parents(path: Path) -> Path:
    for parent in reversed(path.parents):
        if not parent.exists():
            parent.mkdir()
            sync_entry(parent)
    return path


def _copy_release(source: Path, path: Path) -> None:
    """A release gets its name only once it is complete."""
    part = _make_parents(Path(f"{path}.part"))
    if part.exists():
        shutil.rmtree(part)
    part.mkdir()
    try:
        copy_listed(source, part)
    except OSError, CommandFailed:  # On a full disk, the member needs the space back.
        shutil.rmtree(part)
        raise
    run("sync", "--file-system", str(part))
    sync_entry(part.rename(path))


def _restart(unit: str) -> None:
    """systemd completes the restart even if the installer is killed, and enforces the unit's stop timeout."""
    before = unit_properties(unit)["InvocationID"]
    run("systemctl", "restart", "--no-block", unit)
    while (state := unit_properties(unit))["InvocationID"] in (before, "") and state["Job"] not in ("", "0"):
        time.sleep(POLL_S)


def _await_ready(step: steps.AwaitReady, timeout_s: float) -> None:
    deadline, invocation, reported = time.monotonic() + timeout_s, unit_properties(step.unit)["InvocationID"], ""
    while True:
        unit = unit_properties(step.unit)
        has_exited = unit["ActiveState"] in ("inactive", "failed") or "auto-restart" in unit["SubState"]
        if has_exited or unit["InvocationID"] != invocation:
            raise _failure(step, "has exited", invocation)
        problem = unit["StatusText"] or "it is starting, or waits for a quorum"
        if unit["ActiveState"] == "active" and not (problem := _health_problem(step.health_url)):
            status = unit["StatusText"] if step.shows_status else ""
            return report(f"{step.unit} runs: {status}" if status else f"{step.unit} is ready")
        if not step.must_serve and (unit["StatusText"] or time.monotonic() > deadline):
            return report(f"{step.unit} runs, but does not serve yet: {problem.removeprefix('waiting: ')}")
        if time.monotonic() > deadline:
            raise _failure(step, f"runs, but does not serve yet: {problem}", invocation)
        if unit["StatusText"] not in ("", reported):
            report(reported := unit["StatusText"])
        time.sleep(POLL_S)


def _health_problem(url: str) -> str:
    if not url:
        return ""
    parts = urlsplit(url)
    connection = Connection((parts.hostname or "localhost", parts.port or 80), SHORT_WAIT_S, None)
    try:
        with connection.deadline(SHORT_WAIT_S):
            response, body = connection.send_request(parts.path)
    except (OSError, ValueError, HTTPException) as error:
        return f"{url}: {error}"
    return "" if response.status == 200 else f"{url}: {body.decode(errors='replace').strip()}"


def _failure(step: steps.AwaitReady, problem: str, invocation: str) -> CommandFailed:
    options = "--quiet", "--lines=5", "--priority=warning", "--output=cat"
    log = run("journalctl", *options, f"_SYSTEMD_INVOCATION_ID={invocation}") if invocation else ""
    hint = f"{log}Nothing was rolled back. See `journalctl --unit {step.unit}`, and run this command again."
    return CommandFailed(f"{step.unit} {problem}", hint=f"{hint} {go_back_advice(step.good_release)}".rstrip())
