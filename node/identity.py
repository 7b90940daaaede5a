"""The member and cluster IDs, assigned at the first start and stored permanently in `member/identity` (S40).

The file also records whether the member bootstrapped or joined, and the initial members. After a crash before the first
WAL write, the next start reconstructs that write from it.
"""

from pathlib import Path
from typing import Final, NamedTuple

import orjson

from kvorum.node.datadir import DataDirError, format_syscall_error, write_durably
from kvorum.pb.varint import varint

MEMBER_REMOVED: Final = "the member has been permanently removed from the cluster"
"""The error that a removed member receives and logs on exit."""


class InitialMember(NamedTuple):
    """An initial member, as known before the log is applied. `peer_urls` are sorted; the name may be empty."""

    id: int
    name: str
    peer_urls: tuple[str, ...]


class MemberIdentity(NamedTuple):
    """A member's IDs and its initial view of the cluster.

    `members` includes this member and is sorted by ID. It lists the bootstrap members (identical on each of them), or
    the members at the time of joining.
    """

    member_id: int
    cluster_id: int
    bootstrapped: bool
    members: tuple[InitialMember, ...]


def read_identity(data_dir: str) -> MemberIdentity | None:
    """Returns None before the first start. Raises DataDirError if the file is corrupt."""
    path = _identity_path(data_dir)
    try:
        fields = orjson.loads(path.read_bytes())
        if fields["start"] not in ("founder", "joined"):
            raise ValueError(fields["start"])
        members = tuple(
            InitialMember(int(member["id"], 16), str(member["name"]), tuple(map(str, member["peer-urls"])))
            for member in fields["members"]
        )
        return MemberIdentity(
            int(fields["member-id"], 16), int(fields["cluster-id"], 16), fields["start"] == "founder", members
        )
    except FileNotFoundError:
        return None
    except OSError as error:
        raise DataDirError(f"cannot access data directory: {format_syscall_error('open', path, error)}") from None
    except ValueError, KeyError, TypeError:
        raise DataDirError(f"{path} is damaged: expected the member ID and cluster ID") from None


def write_identity(data_dir: str, identity: MemberIdentity) -> None:
    """Writes the identity durably. Raises DataDirError."""
    fields = {
        "member-id": f"{identity.member_id:x}",
        "cluster-id": f"{identity.cluster_id:x}",
        "start": "founder" if identity.bootstrapped else "joined",
        "members": [
            {"id": f"{member.id:x}", "name": member.name, "peer-urls": member.peer_urls} for member in identity.members
        ],
    }
    write_durably(_identity_path(data_dir), orjson.dumps(fields, option=orjson.OPT_INDENT_2) + b"\n")


def encode_bootstrap_entry(identity: MemberIdentity) -> bytes:
    """The first log entry (internal.Founding), identical on all bootstrap members; empty for one that joined.

    Encoded by hand to save the supervisor 4 MiB for the protobuf library.
    """
    if not identity.bootstrapped:
        return b""
    return b"".join(_encode_field(1, _encode_member(member)) for member in identity.members)


def _encode_member(member: InitialMember) -> bytes:
    parts = [b"\x08" + varint(member.id)]
    parts += [_encode_field(2, member.name.encode())] if member.name else []
    parts += [_encode_field(3, url.encode()) for url in member.peer_urls]
    return b"".join(parts)


def _encode_field(number: int, value: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(value)) + value


def _identity_path(data_dir: str) -> Path:
    return Path(data_dir) / "member" / "identity"
