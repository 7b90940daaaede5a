"""Runs `kvorumutl` and `etcdutl`, and prepares members that start from their restored data."""

import subprocess
import sys
from pathlib import Path

from kvorum.errors import Code
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from kvorum.pb.rpc_pb2 import (
    AuthEnableRequest,
    AuthenticateRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest,
    CompactionRequest,
    DeleteRangeRequest,
    HashKVRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    SnapshotRequest,
)
from loadtest.harness.launcher import Kind, Server, etcd_tool
from tests.calls import Api, Metadata

TOOLS = {
    Kind.KVORUM: [sys.executable, "-m", "kvorum.utl.command"],
    Kind.ETCD: [str(etcd_tool("etcdutl"))],
}
LEASE = 0x1234


def tool(kind: Kind, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*TOOLS[kind], *map(str, arguments)], capture_output=True, check=False, text=True)


def save(address: str, path: Path, metadata: Metadata = ()) -> Path:
    """Saves a snapshot as `snapshot save` does."""
    with Api(address, metadata=metadata) as api, path.open("wb") as file:
        for part in api.stream(SnapshotRequest()):
            file.write(part.blob)
    return path


def fill(address: str) -> None:
    """Writes history, tombstones, a compaction and a lease, filling more than one database page."""
    with Api(address) as api:
        api(LeaseGrantRequest(ID=LEASE, TTL=3600))
        for number in range(300):
            api(PutRequest(key=b"k%d" % (number % 70), value=b"%d " % number * 100))
        api(PutRequest(key=b"leased", value=b"1", lease=LEASE))
        api(DeleteRangeRequest(key=b"k1", range_end=b"k2"))
        api(CompactionRequest(revision=200, physical=True))


def token(address: str, name: str, password: str) -> Metadata:
    """Logs in and returns the metadata that carries the user's token."""
    with Api(address) as api:
        return [("token", api(AuthenticateRequest(name=name, password=password)).token)]


def write_with_users(address: str) -> None:
    """Changes users and roles, and sends requests as them, some of which are rejected at apply time.

    Afterwards alice has the password b and may write keys with the prefix a.
    """
    with Api(address) as api:
        api(AuthUserAddRequest(name="root", password="r"))
        api(AuthUserGrantRoleRequest(user="root", role="root"))
        api(AuthRoleAddRequest(name="writer"))
        api(AuthRoleAddRequest(name="gone"))
        permission = Permission(permType=Permission.READWRITE, key=b"a", range_end=b"b")
        api(AuthRoleGrantPermissionRequest(name="writer", perm=permission))
        api(AuthUserAddRequest(name="alice", password="a"))
        api(AuthUserGrantRoleRequest(user="alice", role="writer"))
        api(AuthUserAddRequest(name="nobody", options=UserAddOptions(no_password=True)))
        api(AuthEnableRequest())
        alice, root = token(address, "alice", "a"), token(address, "root", "r")
        api(PutRequest(key=b"a1", value=b"1"), metadata=alice)
        assert api.status(PutRequest(key=b"b1", value=b"1"), metadata=alice).code == Code.PERMISSION_DENIED
        api(LeaseGrantRequest(ID=9, TTL=100), metadata=root)
        api(PutRequest(key=b"b2", value=b"1", lease=9), metadata=root)
        assert api.status(LeaseRevokeRequest(ID=9), metadata=alice).code == Code.PERMISSION_DENIED
        api(AuthRoleDeleteRequest(role="gone"), metadata=root)
        api(AuthUserChangePasswordRequest(name="alice", password="b"), metadata=root)


def hash_kv(address: str, metadata: Metadata = ()) -> tuple[int, int, int]:
    """(hash, revision, compact revision): equal only if history and compaction are."""
    with Api(address, metadata=metadata) as api:
        reply = api(HashKVRequest())
        return reply.hash, reply.header.revision, reply.compact_revision


def new_member_flags(server: Server) -> list[str | Path]:
    """The flags that create the data directory for `server`."""
    url = f"http://{server.peer_address}"
    cluster = server.flags.get("initial-cluster", f"{server.name}={url}")
    return [
        *("--data-dir", server.data_dir, "--name", server.name),
        *("--initial-cluster", cluster, "--initial-advertise-peer-urls", url),
    ]


def restore(kind: Kind, file: Path, server: Server, *flags: str) -> subprocess.CompletedProcess[str]:
    """Restores a snapshot into the data directory of `server`."""
    return tool(kind, "snapshot", "restore", file, *new_member_flags(server), *flags)
