"""Reads this machine, and the release that is running."""

import grp
import hashlib
import os
import pwd
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import kvorum
from kvorum.base.cli.commands import CommandFailed
from kvorum.base.runtime.memory import cgroup_limit_bytes
from kvorum.install import checks, cluster, etcd_survey
from kvorum.install.interfaces import (
    EtcdOptions,
    EtcdPeer,
    EtcdSurvey,
    FileInfo,
    Findings,
    Handshakes,
    Peers,
    Release,
    UnitState,
    Values,
)
from kvorum.install.layout import FILE_LIST, HIDDEN, MEMBER, RELEASES, Role, is_within
from kvorum.install.systemctl import unit_pids, unit_properties
from kvorum.node.capabilities import BACKUP_EXPECTATION, CAPABILITIES
from kvorum.node.config import Config
from kvorum.tools.backup.layout import FORMAT as BACKUP_FORMAT

_NOBODY: Final = 65534
_OCTAL_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def _group_id(group: str) -> int:
    try:
        return int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid
    except KeyError:
        raise CommandFailed(f"the unit's group {group} does not exist") from None


class Host:
    """The `Machine` that the installer runs on."""

    def __init__(self) -> None:
        self.now_s = time.time()
        self.memory_bytes = min(
            filter(None, (os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), cgroup_limit_bytes()))
        )
        self.first_unprivileged_port = int(self.read("/proc/sys/net/ipv4/ip_unprivileged_port_start") or 1024)
        self._etcd_pids: list[int] = []
        """Those of the surveyed etcd, whose ports the member takes over."""

    def read(self, path: str) -> bytes | None:
        return Path(path).read_bytes() if Path(path).exists() else None

    def info(self, path: str) -> FileInfo | None:
        status = Path(path).stat() if Path(path).exists() else None
        return status and FileInfo(status.st_mode, status.st_mtime)

    def entries(self, directory: str) -> list[str]:
        return sorted(entry.name for entry in Path(directory).iterdir()) if Path(directory).is_dir() else []

    def link_target(self, path: str) -> str:
        return str(Path(path).readlink()) if Path(path).is_symlink() else ""

    def real_path(self, path: str) -> str:
        return os.path.realpath(path)

    def free_bytes(self, path: str) -> int:
        return shutil.disk_usage(next(each for each in (Path(path), *Path(path).parents) if each.exists())).free

    def is_owner(self, user: str, path: str) -> bool:
        return self.has_user(user) and Path(path).stat().st_uid == account(user)[0]

    def has_user(self, user: str) -> bool:
        try:
            return bool(account(user))
        except KeyError:
            return False

    def can_access(
        self, user: str, path: str, access: str = "r", groups: Sequence[str] = (), *, is_sandboxed: bool = True
    ) -> bool:
        """The kernel decides, so that groups and ACLs count."""
        if is_sandboxed and (is_within(path, *HIDDEN) or is_within(os.path.realpath(path), *HIDDEN)):
            return False
        uid, gid = account(user) if self.has_user(user) else (_NOBODY, _NOBODY)
        group_ids = [*os.getgrouplist(user, gid), *map(_group_id, groups)]
        command = ["/bin/sh", "-c", f'test -{access} "$0"', path]
        return not subprocess.run(command, user=uid, group=gid, extra_groups=group_ids, env={}, cwd="/").returncode

    def is_read_only(self, path: str) -> bool:
        # A link is replaced, so the file system of its target does not count.
        start = Path(path).parent if Path(path).is_symlink() else Path(path)
        existing = next(each for each in (start, *start.parents) if each.exists())
        return bool(os.statvfs(existing).f_flag & os.ST_RDONLY)

    def mount_point(self, path: str) -> str:
        """The kernel's list also has bind mounts, which share their parent's device."""
        lines = os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).splitlines()
        mounted = {_OCTAL_ESCAPE.sub(lambda match: chr(int(match[1], 8)), line.split(" ")[4]) for line in lines}
        real = Path(os.path.realpath(path))
        return next((str(each) for each in (real, *real.parents) if str(each) in mounted), "/")

    def unit(self, name: str) -> UnitState:
        unit = unit_properties(name)
        is_running = unit["ActiveState"] not in ("inactive", "failed") and "auto-restart" not in unit["SubState"]
        started_s = time.time() - time.monotonic() + int(unit["ExecMainStartTimestampMonotonic"] or 0) / 1e6
        return UnitState(unit["UnitFileState"] == "enabled", is_running, started_s, unit["ActiveState"] == "active")

    def unit_name(self, name: str) -> str:
        return unit_properties(name, "Id")["Id"]

    def peers(self, config: Config) -> Peers:
        return cluster.query_peers(config)

    def check_member(self, config: Config, flags: Values) -> Findings:
        return checks.check_member(config, flags, unit_pids(MEMBER.unit) + self._etcd_pids)

    def survey_etcd(self, options: EtcdOptions, given: Values, client: Values) -> EtcdSurvey:
        self._etcd_pids = unit_pids(options.unit)
        return etcd_survey.survey(options, given, client)

    def query_others(self, config: Config, cluster_id: int, *, withdraws: bool) -> Mapping[str, EtcdPeer]:
        return etcd_survey.query_others(config, cluster_id, withdraws=withdraws)

    def check_server(self, role: Role, flags: Values, variables: Values, *, has_new_store: bool) -> Findings:
        return checks.check_server(role, flags, variables, unit_pids(role.unit), has_new_store=has_new_store)

    def check_job(self, role: Role, variables: Values) -> None:
        checks.check_job(role, variables)

    def try_credentials(self, flags: Values, variables: Values) -> Handshakes:
        return checks.try_credentials(flags, variables)


def account(user: str) -> tuple[int, int]:
    """The user's ID and group ID. Raises KeyError."""
    entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    return entry.pw_uid, entry.pw_gid


def this_release(host: Host) -> Release:
    prefix, package = Path(sys.prefix).resolve(), Path(kvorum.__file__).parent
    if (prefix.parent / "COMPONENTS.txt").exists():
        source = path = prefix.parent
        if not (source / FILE_LIST).exists():
            raise CommandFailed(f"{source} lacks {FILE_LIST}", hint="Unpack the archive again.")
        if source.parent == Path(RELEASES).resolve():
            path = Path(RELEASES, source.name)
        else:  # The digest tells two builds of one version apart.
            digest = hashlib.sha256()
            for file in (source / "COMPONENTS.txt", *sorted(package.rglob("*"))):
                digest.update(file.read_bytes() if file.is_file() and file.suffix != ".pyc" else b"")
            path = Path(RELEASES, f"{kvorum.__version__}-{digest.hexdigest()[:8]}")
    else:
        source = path = prefix
        hint = "Use the release archive, or an environment in /opt from the system's Python, after `chmod -R a+rX`."
        if str(prefix) in ("/usr", "/usr/local"):
            raise CommandFailed("kvorum is installed in the system's Python, which cannot keep two releases", hint=hint)
        for needed in (f"{prefix}/bin/kvorum", sys.executable, kvorum.__file__):
            if not host.can_access("nobody", needed):
                raise CommandFailed(f"the units cannot read {os.path.realpath(needed)}", hint=hint)
    templates = {file.name: file.read_text() for file in (package / "systemd").iterdir() if file.is_file()}
    # Members report only their store's format, and a flag in a log record does not raise that.
    features = {each.name: bool(each.store_format and not each.record_flags) for each in CAPABILITIES}
    del features[BACKUP_EXPECTATION.name]  # Earlier releases ignore it, so it must not hold up a rollback.
    features |= {f"backup-format-{number}": False for number in range(1, BACKUP_FORMAT + 1)}
    return Release(kvorum.__version__, str(source), str(path), templates, features)
