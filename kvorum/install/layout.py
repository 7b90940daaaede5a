"""The roles that a machine can have, and where their files are."""

from __future__ import annotations

import re
from enum import Enum, auto
from pathlib import PurePath
from typing import Final, NamedTuple

RELEASES: Final = "/opt/kvorum-releases"
"""Holds copies of archives, and a link to the release of each role. /opt/kvorum belongs to a manual installation."""
RELEASE_NAME: Final = re.compile(r"\d[\w.+]*-[0-9a-f]{8}(\.part)?")
"""Matches the copies in that directory, including an incomplete one."""
FILE_LIST: Final = "FILES.txt"
"""In an archive, it lists the archive's files, links and directories. Only those are installed."""
CURRENT: Final = f"{RELEASES}/current"
PREVIOUS: Final = f"{RELEASES}/previous"
MANUAL_PREFIX: Final = "/opt/kvorum"
COMMANDS: Final = ("/usr/local/bin/kvorum", "/usr/local/bin/kvorumctl", "/usr/local/bin/kvorumutl")
UNITS: Final = "/etc/systemd/system"

ETC: Final = "/etc/kvorum"
SECRET: Final = f"{ETC}/cluster.pem"
PEER_SECRET: Final = f"{ETC}/peers.pem"
BACKUP_KEYS: Final = f"{ETC}/backup.keys"
ROOT_CREDENTIALS: Final = f"{ETC}/root"

HIDDEN: Final = ("/root", "/home", "/run/user", "/tmp", "/var/tmp", "/dev", "/proc")
"""A unit's sandbox hides these directories, or has its own."""


class Readiness(Enum):
    """When the installer requires a started server to serve, and not merely to run."""

    ALWAYS = auto()
    WITH_A_LEADER = auto()
    ONCE_IT_HAS_SERVED = auto()
    """Its first installation may precede that of the machines which it needs."""


class Role(NamedTuple):
    name: str
    unit: str
    user: str = "kvorum"
    settings_suffix: str = "env"
    is_server: bool = True
    """Whether `kvorum install` names it, and manages its settings."""
    companions: tuple[Role, ...] = ()
    """Their units are installed with it, and the operator enables them."""
    inputs: tuple[str, ...] = ()
    """The flags that name files which the server reads."""
    inputs_read_once: tuple[str, ...] = ()
    """The inputs whose new contents take effect only at a restart."""
    timer: str = ""
    """The unit that starts it, if the installer does not."""
    may_exit: bool = False
    """Whether it exits for good when another one takes over, so that an upgrade must not start it."""
    readiness: Readiness = Readiness.ONCE_IT_HAS_SERVED
    health_path: str = "/health"
    needs_cluster_features: bool = False
    """Whether its release must support the features that the cluster uses."""
    needs_backup_formats: bool = False

    @property
    def enabled_unit(self) -> str:
        """The unit that is enabled if the role is in use."""
        return self.timer or self.unit

    @property
    def unit_file(self) -> str:
        return f"{UNITS}/{self.unit}.service"

    @property
    def unit_files(self) -> tuple[str, ...]:
        return (self.unit_file, f"{UNITS}/{self.timer}") if self.timer else (self.unit_file,)

    @property
    def drop_in(self) -> str:
        return f"{self.unit_file}.d/00-kvorum-install.conf"

    @property
    def settings_file(self) -> str:
        return f"{ETC}/{self.name}.{self.settings_suffix}"

    @property
    def files_dir(self) -> str:
        return f"{ETC}/{self.name}"

    @property
    def state_dir(self) -> str:
        return f"/var/lib/{self.unit}"

    @property
    def log_dir(self) -> str:
        return f"/var/log/{self.unit}"

    @property
    def link(self) -> str:
        return f"{RELEASES}/{self.name}"

    @property
    def record_file(self) -> str:
        return f"{self.link}.json"


_CLIENT_TLS: Final = ("cacert", "cert", "key")
_SERVER_TLS: Final = ("cert-file", "key-file", "trusted-ca-file")
_MEMBER_TLS: Final = (*_SERVER_TLS, "client-cert-file", "client-key-file")
_GATEWAY_TLS: Final = ("trusted-ca-file", *_CLIENT_TLS)

REPLICA: Final = Role("replica", "kvorum-replica", is_server=False, may_exit=True)
SNAPSHOT: Final = Role("snapshot", "kvorum-snapshot", is_server=False, timer="kvorum-snapshot.timer")
RENEWAL: Final = Role("renewal", "kvorum-renew", user="root", is_server=False, timer="kvorum-renew.timer")
MEMBER: Final = Role(
    "member",
    "kvorum",
    settings_suffix="yaml",
    companions=(REPLICA, SNAPSHOT),
    inputs=(
        *("cluster-secret", "peer-secret", "client-crl-file", "peer-crl-file", *_MEMBER_TLS),
        *(f"peer-{name}" for name in _MEMBER_TLS),
        *(f"discovery-{name}" for name in _CLIENT_TLS),
    ),
    readiness=Readiness.WITH_A_LEADER,
    needs_cluster_features=True,
)
PROXY: Final = Role(
    "proxy",
    "kvorum-proxy",
    user="kvorum-proxy",
    inputs=("credentials", "agent-ca-file", "namespaces-file", "client-crl-file", *_CLIENT_TLS, *_SERVER_TLS),
    inputs_read_once=("namespaces-file",),
    needs_cluster_features=True,
)
GATEWAY: Final = Role(
    "gateway", "kvorum-gateway", user="kvorum-gateway", inputs=_GATEWAY_TLS, inputs_read_once=_GATEWAY_TLS
)
BACKUP: Final = Role(
    "backup",
    "kvorum-backup",
    inputs=("encryption-key-file", *_CLIENT_TLS),
    inputs_read_once=("encryption-key-file",),
    may_exit=True,
    readiness=Readiness.ALWAYS,
    health_path="/readyz",
    needs_cluster_features=True,
    needs_backup_formats=True,
)

ETCD_DROP_IN: Final = f"{MEMBER.unit_file}.d/00-etcd.conf"
"""The directives that the member has from etcd's unit. It sorts first, so that other drop-ins override it."""
AGENT: Final = Role("agent", "kvorum-agent", user="root", settings_suffix="yaml", is_server=False)
"""Its file names its user and its units."""

SERVERS: Final = (MEMBER, PROXY, GATEWAY, BACKUP)
"""The roles of `kvorum install`, in the order of an upgrade."""
ROLES: Final = (*SERVERS, *MEMBER.companions, RENEWAL, AGENT)


def is_within(path: str, *directories: str) -> bool:
    return any(PurePath(path).is_relative_to(directory) for directory in directories)
