"""The roles that a machine can have, and where their files are."""

import re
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
TIMER: Final = "kvorum-snapshot.timer"

ETC: Final = "/etc/kvorum"
SECRET: Final = f"{ETC}/cluster.pem"
BACKUP_KEYS: Final = f"{ETC}/backup.keys"
ROOT_CREDENTIALS: Final = f"{ETC}/root"

HIDDEN: Final = ("/root", "/home", "/run/user", "/tmp", "/var/tmp", "/dev", "/proc")
"""A unit's sandbox hides these directories, or has its own."""


class Role(NamedTuple):
    name: str
    unit: str
    user: str = "kvorum"
    inputs: tuple[str, ...] = ()
    """The flags that name files which the server reads."""

    @property
    def unit_file(self) -> str:
        return f"{UNITS}/{self.unit}.service"

    @property
    def drop_in(self) -> str:
        return f"{self.unit_file}.d/00-kvorum-install.conf"

    @property
    def settings_file(self) -> str:
        return f"{ETC}/{self.name}.{'yaml' if self.name == 'member' else 'env'}"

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

MEMBER: Final = Role(
    "member",
    "kvorum",
    inputs=(
        *("cluster-secret", "client-crl-file", "peer-crl-file", *_MEMBER_TLS),
        *(f"peer-{name}" for name in _MEMBER_TLS),
        *(f"discovery-{name}" for name in _CLIENT_TLS),
    ),
)
PROXY: Final = Role(
    "proxy",
    "kvorum-proxy",
    "kvorum-proxy",
    ("credentials", "agent-ca-file", "namespaces-file", "client-crl-file", *_CLIENT_TLS, *_SERVER_TLS),
)
GATEWAY: Final = Role("gateway", "kvorum-gateway", "kvorum-gateway", ("trusted-ca-file", *_CLIENT_TLS))
BACKUP: Final = Role("backup", "kvorum-backup", inputs=("encryption-key-file", *_CLIENT_TLS))
REPLICA: Final = Role("replica", "kvorum-replica")
SNAPSHOT: Final = Role("snapshot", "kvorum-snapshot")

SERVERS: Final = (MEMBER, PROXY, GATEWAY, BACKUP)
"""The roles of `kvorum install`, in the order of an upgrade."""
COMPANIONS: Final = (REPLICA, SNAPSHOT)
"""Their units come with a member, and the operator enables them."""
ROLES: Final = (*SERVERS, *COMPANIONS)


def is_within(path: str, *directories: str) -> bool:
    return any(PurePath(path).is_relative_to(directory) for directory in directories)
