"""A machine in memory, on which the installer's plans run."""

import copy
import json
import stat
from pathlib import Path, PurePath
from typing import NamedTuple

from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.install import checks, member_file, plan, server_file, steps
from kvorum.install.changes import Changes
from kvorum.install.interfaces import FileInfo, Findings, Handshakes, Peers, Release, UnitState
from kvorum.install.layout import BACKUP, GATEWAY, HIDDEN, MEMBER, PROXY, RELEASES, ROLES, UNITS, is_within

NOW_S = 1_800_000_000
SECRET = ClusterSecret.create(NOW_S)
KEY = "ab" * 32 + "\n"
TEMPLATES = {file.name: file.read_text() for file in (Path(__file__).parents[3] / "ops/systemd").iterdir()}
RUNNING = Peers(has_data=True, has_leader=True, features_in_use=frozenset({"auth"}))
FLAGS = {
    MEMBER: {"address": "10.0.0.10", "join": "10.0.0.10,10.0.0.11,10.0.0.12", "cluster-secret": "/root/cluster.pem"},
    PROXY: {"address": "10.0.0.20", "join": "10.0.0.10", "credentials": "/root/proxy0"},
    GATEWAY: {"endpoints": "10.0.0.20:23790"},
    BACKUP: {"to": "/srv/backup", "encryption-key-file": "/root/backup.keys"},
}


def release(version, **features):
    return Release(version, "/root/unpacked", f"{RELEASES}/{version}-0123abcd", TEMPLATES, {"auth": True, **features})


OLD, NEW = release("1.9.0"), release("1.10.0")


class File(NamedTuple):
    content: bytes | None
    """None for a directory."""
    owner: str = ""
    """Empty if the file is root's and public."""
    modified_s: float = 0


class FakeMachine:
    memory_bytes = 8 << 30
    handshakes = Handshakes()
    first_unprivileged_port = 1024
    read_only = ()
    mounted = ()
    full = ()
    findings = Findings()
    """The servers' checks need real files, so they have their own tests."""

    def __init__(self):
        self.now_s, self.cluster, self.is_locked = NOW_S, Peers(), False
        self.files, self.links, self.users, self.enabled = {}, {}, {"root"}, set()
        self.loaded, self.running, self.started_s, self.unlocked_stops = {}, {}, {}, 0
        self.put("/root/cluster.pem", SECRET.encode())
        self.put("/root/backup.keys", KEY)
        for name in ("ca.pem", "tenant-ca.pem", "proxy0.pem", "proxy0.key"):
            self.put(f"/root/proxy0/{name}", name)

    def copy(self):
        other = copy.copy(self)
        vars(other).update({name: copy.copy(value) for name, value in vars(self).items()})
        return other

    def put(self, path, content, owner=""):
        self.now_s += 1
        for parent in PurePath(path).parents:
            self.files.setdefault(str(parent), File(None))
        self.files[path] = File(content.encode() if isinstance(content, str) else content, owner, self.now_s)

    def text(self, path):
        return self.files[path].content.decode()

    def settings(self, role):
        text = self.text(role.settings_file)
        return member_file.read(text.encode()) if role == MEMBER else server_file.read(role, text)

    def init_cluster(self):
        self.files.pop("/var/lib/kvorum/new-cluster-defaults", None)
        self.put("/var/lib/kvorum/member", None, "kvorum")
        self.put("/var/lib/kvorum/member/identity", json.dumps({"member-id": "a1"}), "kvorum")
        self.cluster = RUNNING

    # The `Machine` protocol.

    def read(self, path):
        return self.files[path].content if path in self.files else None

    def info(self, path):
        file = self.files.get(path)
        kind = stat.S_IFDIR if file and file.content is None else stat.S_IFREG
        return file and FileInfo(kind | (0o600 if file.owner else 0o644), file.modified_s)

    def entries(self, directory):
        return sorted(path.rpartition("/")[2] for path in self.files if path.rpartition("/")[0] == directory)

    def link_target(self, path):
        return self.links.get(path, "")

    def real_path(self, path):
        link = next((link for link in self.links if is_within(path, link)), None)
        return path.replace(link, self.links[link], 1) if link else path

    def free_bytes(self, path):
        return 0 if self.mount_point(path) in self.full else 1 << 40

    def is_owner(self, user, path):
        return self.files[path].owner == user

    def unit_name(self, name):
        return name if name.endswith(".service") else f"{name}.service"

    def has_user(self, user):
        return user in self.users

    def can_access(self, user, path, access="r", groups=(), is_sandboxed=True):
        if path not in self.files or (is_sandboxed and is_within(path, *HIDDEN)):
            return False
        owners = {self.files[str(each)].owner for each in (path, *PurePath(path).parents)}
        return owners <= {"", user, *groups} and (access != "w" or self.files[path].owner == user)

    def is_read_only(self, path):
        return is_within(path, *self.read_only)

    def mount_point(self, path):
        path = self.real_path(path)
        return max((each for each in ("/", *self.mounted) if is_within(path, each)), key=len)

    def unit(self, name):
        return UnitState(name in self.enabled, name in self.running, self.started_s.get(name, 0))

    def peers(self, config):
        return self.cluster

    def check_member(self, config, flags):
        return self.findings

    def check_server(self, role, flags, variables, has_new_store):
        self.checked_variables = variables
        return self.findings

    def check_job(self, role, variables):
        checks.check_job(role, variables)

    def try_credentials(self, flags, variables):
        return self.handshakes

    # Running plans.

    def plan(self, command, *arguments, **options):
        changes = Changes(self, **options)
        command(changes, *arguments)
        return changes

    def run(self, command, *arguments, **options):
        changes, self.is_locked = self.plan(command, *arguments, **options), False
        for step in changes.steps:
            self.apply(step)
        return changes

    def install(self, role, flags=None, release=OLD, environ=None, **options):
        return self.run(plan.install, release, role, FLAGS[role] if flags is None else flags, environ or {}, **options)

    def apply(self, step):
        assert getattr(step, "owner", "") in ("", *self.users)
        match step:
            case steps.CopyRelease(_, path):
                self.put(path, None)
            case steps.DeleteRelease(path):
                assert path not in (*self.links.values(), *(process[0] for process in self.running.values()))
                del self.files[path]
            case steps.AddUser(name):
                self.users.add(name)
            case steps.MakeDirectory(path, owner):
                self.put(path, None, owner)
            case steps.Own(path, owner) | steps.MakePrivate(path, owner):
                self.files |= {
                    name: file._replace(owner=owner) for name, file in self.files.items() if is_within(name, path)
                }
            case steps.Write(path, content, owner):
                self.put(path, content, owner or self.files.get(path, File(None)).owner)
            case steps.Link(path, target):
                self.links[path] = target
            case steps.Remove(path):
                assert self.files.pop(path, None) or self.links.pop(path)
            case steps.Systemctl("daemon-reload"):
                self.loaded = {path: file.content for path, file in self.files.items() if path.startswith(UNITS)}
            case steps.Systemctl(arguments) if arguments.startswith("enable "):
                self.enabled.add(arguments.split()[-1])
            case steps.Systemctl(arguments):
                self.enabled.discard(unit := arguments.removeprefix("disable --now "))
                self.stop(unit)
            case steps.Restart(unit):
                self.stop(unit)
                self.start(unit)
            case steps.Lock() | steps.Unlock():
                self.is_locked = isinstance(step, steps.Lock)
            case _:
                assert step.unit in self.running

    def stop(self, unit):
        has_data = "/var/lib/kvorum/member/identity" in self.files
        self.unlocked_stops += bool(
            self.running.pop(unit, None) and unit == "kvorum" and has_data and not self.is_locked
        )

    def start(self, unit):
        (role,) = (role for role in ROLES if role.unit == unit)
        self.started_s[unit] = self.now_s
        files = {path: content for path, content in self.loaded.items() if path.startswith(role.unit_file)}
        self.running[unit] = self.link_target(role.link), files, self.read(role.settings_file)

    def state(self):
        """Everything that a run must bring about. Issued certificates are random, so only their presence counts."""
        files = {path: ("/root." in path or file.content, file.owner) for path, file in self.files.items()}
        return files, self.links, self.users, self.enabled, self.running, self.loaded, self.unlocked_stops


def installed(*roles):
    machine = FakeMachine()
    for role in roles:
        machine.install(role)
        if role == MEMBER:
            machine.init_cluster()
    return machine


def manual(*roles):
    """An installation by hand, which has all units and the example of member.yaml on every machine."""
    machine = FakeMachine()
    machine.users.add("kvorum")
    machine.put("/opt/kvorum/bin/kvorum", "")
    for name, text in TEMPLATES.items():
        machine.put(MEMBER.settings_file if name == "member.yaml" else f"{UNITS}/{name}", text)
    if MEMBER in roles:
        machine.put("/etc/kvorum/cluster.pem", SECRET.encode(), "kvorum")
        machine.init_cluster()
    if PROXY in roles:
        machine.put("/etc/kvorum/proxy0", None, "kvorum")
        machine.put("/etc/kvorum/proxy0/proxy0.key", "key", "kvorum")
        machine.put(
            PROXY.settings_file, "FLAGS=--address 10.0.0.20 --join 10.0.0.10 --credentials /etc/kvorum/proxy0\n"
        )
    machine.apply(steps.Systemctl("daemon-reload"))
    for role in roles:
        machine.enabled.add(role.unit)
        machine.start(role.unit)
    return machine


def restarts(changes):
    return [step.unit for step in changes.steps if isinstance(step, steps.Restart)]


def visible(changes):
    return [text for text in map(str, changes.steps) if text]
