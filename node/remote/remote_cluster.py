"""Parses a running cluster's responses to GET /members and /version at bootstrap. `remote_http` fetches them."""

import re
from typing import Final, NamedTuple

import orjson

from kvorum import API_VERSION
from kvorum.base.net.urls import parse_urls
from kvorum.node.capabilities import THIS_RELEASE
from kvorum.node.cluster_settings import QuotaUse

CLUSTER_ID_HEADER: Final = "X-Etcd-Cluster-ID"
KVORUM_VERSION_HEADER: Final = "X-Kvorum-Version"
"""Marks a /members response as kvorum's. kvorum and etcd members cannot form one cluster."""
REQUIRES_HEADER: Final = "X-Kvorum-Requires"
"""On the response to /members: the capabilities that the cluster's store requires, separated by spaces."""
QUOTA_HEADER: Final = "X-Kvorum-Quota"
"""On the same response: the fields of the member's QuotaUse, separated by spaces."""

OLDEST_PEER: Final = (0, 31, 0)
"""The first release from which upgrades are rolling."""


class RemoteMember(NamedTuple):
    """A member of the remote cluster; URLs are sorted."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool

    def __str__(self) -> str:
        raft = f"PeerURLs:[{' '.join(self.peer_urls)}] IsLearner:{str(self.is_learner).lower()}"
        attributes = f"Name:{self.name} ClientURLs:[{' '.join(self.client_urls)}]"
        return f"&{{ID:{self.id:x} RaftAttributes:{{{raft}}} Attributes:{{{attributes}}}}}"


class RemoteCluster(NamedTuple):
    """A running cluster with at least one member, sorted by ID.

    `incompatibility_reason` is the reason why this release cannot join it, or empty. `release` is that of the member
    that has responded, or empty for etcd.
    """

    cluster_id: int
    members: tuple[RemoteMember, ...]
    incompatibility_reason: str = ""
    quota_use: QuotaUse = QuotaUse()
    release: str = ""

    def member(self, member_id: int) -> RemoteMember | None:
        return next((member for member in self.members if member.id == member_id), None)

    def __str__(self) -> str:
        members = " ".join(map(str, self.members))
        return f"{{ClusterID:{self.cluster_id:x} Members:[{members}] RemovedMemberIDs:[]}}"


def read_cluster_id(header: str) -> int:
    """Parses CLUSTER_ID_HEADER. Raises ValueError."""
    return _id(int(header, 16))


def read_quota_use(header: str) -> QuotaUse:
    """Parses QUOTA_HEADER, which releases before 0.33.0 leave out. Raises ValueError."""
    return QuotaUse(*map(int, header.split()[: len(QuotaUse._fields)]))


def read_members(body: bytes) -> tuple[RemoteMember, ...]:
    """Parses a /members response and sorts it by ID. Raises ValueError."""
    try:
        members = [
            RemoteMember(
                _id(member["id"]),
                _text(member.get("name", "")),
                tuple(str(url) for url in parse_urls(",".join(map(_text, member["peerURLs"])))),
                tuple(sorted(map(_text, member.get("clientURLs", ())))),
                member.get("isLearner", False) is True,
            )
            for member in orjson.loads(body)
        ]
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"invalid member list: {error!r}") from None
    if not members:
        raise ValueError("the member list is empty")
    return tuple(sorted(members))


def is_too_old(release: str) -> bool:
    """Whether this is the version of a release before OLDEST_PEER."""
    match = re.fullmatch(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})", release)
    return match is not None and tuple(map(int, match.groups())) < OLDEST_PEER


def old_release_reason(release: str) -> str:
    oldest = ".".join(map(str, OLDEST_PEER))
    return (
        f"runs release {release}, but rolling upgrades begin at {oldest}: upgrade all members to {oldest} first, "
        f"or stop all members and then start them with {THIS_RELEASE.version}"
    )


def incompatibility(kvorum_version: str | None, versions: bytes, required: str = "") -> str:
    """Why this release cannot join a cluster, given its KVORUM_VERSION_HEADER, /version body and REQUIRES_HEADER.

    Raises ValueError for a malformed body.
    """
    if kvorum_version is None:
        return "its members do not run kvorum"
    if missing := set(required.split()) - THIS_RELEASE.capabilities:
        return f"it requires capabilities that release {THIS_RELEASE.version} lacks: {', '.join(sorted(missing))}"
    try:
        text = orjson.loads(versions)["etcdcluster"]
        cluster_version = tuple(map(int, text.split(".")[:2])) if text != "not_decided" else (0, 0)
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"invalid /version response: {error!r}") from None
    local_version = tuple(map(int, API_VERSION.split(".")[:2]))
    return f"it is at version {text}, this member at {API_VERSION}" if cluster_version > local_version else ""


def _id(value: object) -> int:
    if not isinstance(value, int) or not 0 < value < 1 << 64:
        raise ValueError(f"not an ID: {value!r}")
    return value


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(f"not a string: {value!r}")
    return value
