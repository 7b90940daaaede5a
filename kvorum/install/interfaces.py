"""The inputs of a plan: the release to install, and a read-only view of the machine and its cluster."""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from kvorum.install.layout import MEMBER, UNITS, Role
from kvorum.node.config import Config

FENCE_NAME: Final = "zz-kvorum.conf"

Values = Mapping[str, str]
"""Flags or environment variables by name, with their values as on a command line."""


class Release(NamedTuple):
    version: str
    source: str
    path: str
    """The directory from which the units run it. For a virtual environment, that is `source`."""
    templates: Mapping[str, str]
    """The files of `kvorum/systemd` by name."""
    features: Mapping[str, bool]
    """The formats and log operations that it supports, and for each whether members report that it is in use."""


class FileInfo(NamedTuple):
    mode: int
    modified_s: float


class UnitState(NamedTuple):
    is_enabled: bool = False
    is_running: bool = False
    started_s: float = 0.0
    is_ready: bool = False

    @property
    def is_in_use(self) -> bool:
        return self.is_enabled or self.is_running


class Peers(NamedTuple):
    """The responses of the members' peer ports."""

    has_data: bool = False
    has_leader: bool = False
    errors: Sequence[str] = ()
    """The ports that have neither responded nor refused the connection."""
    features_in_use: frozenset[str] | None = None
    """None if no member runs."""


class Mistake(NamedTuple):
    """A setting with which the server would start, but not work."""

    flags: tuple[str, ...]
    text: str
    hint: str


class Findings(NamedTuple):
    """The result of a server's own checks: its warnings, and what it needs from its unit."""

    warnings: Sequence[str] = ()
    mistakes: Sequence[Mistake] = ()
    files: Mapping[str, str] = {}
    """The files that it reads although no flag has them as its value, each with the setting that names it."""
    ports: Sequence[int] = ()
    sockets: Sequence[str] = ()
    """The paths of the Unix sockets on which it listens."""


class Handshakes(NamedTuple):
    """The result of connecting to the members with a proxy's files. One that does not respond counts for neither."""

    is_accepted: bool = False
    rejections: Sequence[str] = ()


class EtcdOptions(NamedTuple):
    unit: str = ""
    """Empty for the default: the unit that has been replaced already, or else `etcd`."""
    leaves_v2_behind: bool = False
    dropped_directives: Sequence[str] = ()


class Etcd(NamedTuple):
    """The etcd that this machine's member replaces."""

    unit: str
    data_dir: str
    wal_dir: str
    cluster_id: int = 0
    member_id: int = 0
    member_ids: Sequence[int] = ()
    settings: Mapping[str, str] = {}
    """Its settings, translated for the member."""
    member_dir: str = MEMBER.state_dir
    """The member's data directory."""
    member_wal_dir: str = ""
    """Empty if the member's WAL is in its data directory."""
    version: Sequence[int] = ()

    @property
    def member_directories(self) -> dict[str, str]:
        """By their flags."""
        return {"data-dir": self.member_dir} | ({"wal-dir": self.member_wal_dir} if self.member_wal_dir else {})

    @property
    def fence(self) -> str:
        """The drop-in that keeps its unit from starting. It sorts last, so that no other one resets its condition."""
        return f"{UNITS}/{self.unit}.d/{FENCE_NAME}"


class EtcdUnit(NamedTuple):
    texts: Sequence[str] = ()
    """Its file and its drop-ins, in systemd's order."""
    later_units: Sequence[str] = ()
    """The loaded units that start after it."""
    observed: Mapping[str, str] = {}
    """Directives for what its process has, but may have got from a wrapper such as `nice`."""


class EtcdSurvey(NamedTuple):
    etcd: Etcd
    obstacles: Sequence[str] = ()
    warnings: Sequence[str] = ()
    unit: EtcdUnit = EtcdUnit()
    database_bytes: int = 0


class EtcdPeer(Enum):
    """The state of another machine during `--from-etcd`."""

    ETCD = auto()
    WAITING = auto()
    COMMITTED = auto()
    UNKNOWN = auto()


class Machine(Protocol):
    now_s: float
    memory_bytes: int
    first_unprivileged_port: int

    def read(self, path: str) -> bytes | None:
        """None if the file does not exist."""

    def info(self, path: str) -> FileInfo | None: ...

    def entries(self, directory: str) -> list[str]:
        """The sorted names; none if it is not a directory."""

    def link_target(self, path: str) -> str:
        """Empty if it is not a symbolic link."""

    def real_path(self, path: str) -> str:
        """The path without symbolic links. It need not exist."""

    def free_bytes(self, path: str) -> int:
        """On the file system which has this path, or would have it."""

    def has_user(self, user: str) -> bool: ...

    def is_owner(self, user: str, path: str) -> bool:
        """Whether this user, who may not exist yet, owns an existing path."""

    def can_access(
        self, user: str, path: str, access: str = "r", groups: Sequence[str] = (), *, is_sandboxed: bool = True
    ) -> bool:
        """Whether a unit of this user, who may not exist yet, has the access `r`, `w` or `x` to an existing path."""

    def is_read_only(self, path: str) -> bool:
        """Whether the file system prevents even root from creating or changing this path."""

    def mount_point(self, path: str) -> str:
        """That of the file system which has this path, or would have it. It has no symbolic links."""

    def unit(self, name: str) -> UnitState: ...

    def unit_name(self, name: str) -> str:
        """The full name of the unit, also if `name` is an alias."""

    def peers(self, config: Config) -> Peers: ...

    def check_member(self, config: Config, flags: Values) -> Findings:
        """Raises CommandFailed if the member would not start."""

    def survey_etcd(self, options: EtcdOptions, given: Values, client: Values) -> EtcdSurvey:
        """Examines the running etcd. Raises CommandFailed if there is none."""

    def query_others(self, config: Config, cluster_id: int, *, withdraws: bool) -> Mapping[str, EtcdPeer]:
        """Returns the other members' states by their peer URLs. `cluster_id` is etcd's."""

    def check_server(self, role: Role, flags: Values, variables: Values, *, has_new_store: bool) -> Findings:
        """Raises CommandFailed if a proxy, gateway or backup would not start."""

    def check_job(self, role: Role, variables: Values) -> None:
        """Raises CommandFailed if the replicator or the snapshot job would reject its connection settings."""

    def try_credentials(self, flags: Values, variables: Values) -> Handshakes:
        """Connects to the members as a proxy with these flags would."""
