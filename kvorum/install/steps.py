"""The steps of a plan. Each is atomic or idempotent, and `str` describes it to the operator without any secret."""

from dataclasses import dataclass, field
from typing import ClassVar, Final

from kvorum.install.interfaces import Etcd
from kvorum.node.config import Config


class Step:
    TEXT: ClassVar[str] = ""

    def __str__(self) -> str:
        return self.TEXT.format_map(vars(self))


@dataclass
class CopyRelease(Step):
    TEXT = "copy {source} to {path}"
    source: str
    path: str


@dataclass
class DeleteRelease(Step):
    TEXT = "delete the unused release {path}"
    path: str


@dataclass
class AddUser(Step):
    TEXT = "add the system user {name}"
    name: str


@dataclass
class MakeDirectory(Step):
    TEXT = "create the directory {path} for {owner}"
    path: str
    owner: str


@dataclass
class Own(Step):
    """Also applies to the contents of a directory."""

    TEXT = "make {path} private to {owner}"
    path: str
    owner: str


@dataclass
class MakePrivate(Step):
    """Unlike `Own`, it changes the mode of each file in a directory, so no other user may be able to write there."""

    TEXT = "make {path} private to {owner}: every user could read it"
    path: str
    owner: str


@dataclass
class Write(Step):
    """With an owner, the file is private. Without one, it keeps its permissions, and a new file is public."""

    TEXT = "write {path}"
    path: str
    content: bytes = field(repr=False)
    owner: str = ""


class WriteRecord(Write):
    TEXT = ""


@dataclass
class Remove(Step):
    TEXT = "remove {path}"
    path: str


@dataclass
class DeleteTree(Step):
    TEXT = "delete {path}"
    path: str


@dataclass
class StopEtcd(Step):
    TEXT = "stop {etcd.unit}"
    etcd: Etcd


@dataclass
class CopyEtcd(Step):
    TEXT = "copy etcd's data from {etcd.data_dir} to {etcd.member_dir}"
    etcd: Etcd
    owner: str


@dataclass
class Withdraw(Step):
    """Fails, and starts the member again, if kvorum may have served."""

    TEXT = "make sure that the members can no longer create the cluster"
    etcd: Etcd


@dataclass
class Link(Step):
    TEXT = "link {path} to {target}"
    path: str
    target: str


@dataclass
class Systemctl(Step):
    TEXT = "systemctl {arguments}"
    arguments: str


RELOAD: Final = Systemctl("daemon-reload")


@dataclass
class Restart(Step):
    """Returns once the new process exists."""

    TEXT = "{verb} {unit}"
    unit: str
    verb: str


@dataclass
class AwaitReady(Step):
    """Fails if the unit fails. Unless it `must_serve`, a server that waits for others causes only a note."""

    unit: str
    must_serve: bool
    health_url: str = ""
    good_release: str = ""
    """The path of the release to go back to, if this step starts a newer one."""
    shows_status: bool = False
    """Whether the status that a ready unit has sent may be an error."""


@dataclass
class Lock(Step):
    TEXT = "take the cluster's restart lock, and check that this member may stop"
    config: Config = field(repr=False)
    next_config: Config | None = field(default=None, repr=False)
    """The settings with which the member starts again."""
    is_optional: bool = False
    """Whether the member may stop in a cluster that grants no lock."""
    good_release: str = ""
    """The path of the release to go back to, if the member is to get a newer one."""


@dataclass
class Unlock(Step):
    TEXT = "release the restart lock"
    awaits_health: bool
