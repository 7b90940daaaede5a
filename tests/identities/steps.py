"""The calls and procedures that the tests of a `Site` share."""

import contextlib
import queue
import sys

import grpc
import pytest

from kvorum.base.protocol import methods
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.lock_pb2 import LockRequest
from tests import commands
from tests.calls import status_of
from tests.identities.site import OK, grpc_call, grpc_channel
from tests.waiting import DEADLINE_S

KEY = "/agents/agent-1/k"


def put(server, tls, key=KEY):
    with grpc_channel(server.address, tls) as channel:
        return grpc_call(channel, methods.PUT, rpc.PutRequest(key=key.encode()))[0]


@contextlib.contextmanager
def open_streams(server, tls):
    """A watch, a keep-alive stream and a waiting lock. Yields a function that waits for their errors."""
    requests = queue.Queue()
    with grpc_channel(server.address, tls) as channel:

        def stream(path, request):
            def send():
                yield request.SerializeToString()
                requests.get()

            responses = channel.stream_stream(path)(send(), timeout=DEADLINE_S)
            next(responses)
            return responses

        holder, waiter = (
            rpc.LeaseGrantResponse.FromString(
                grpc_call(channel, methods.LEASE_GRANT, rpc.LeaseGrantRequest(TTL=600))[1]
            ).ID
            for _ in range(2)
        )
        name = f"{KEY}/lock{holder}".encode()
        assert grpc_call(channel, methods.LOCK, LockRequest(name=name, lease=holder))[0] == OK
        lock = channel.unary_unary(methods.LOCK).future(
            LockRequest(name=name, lease=waiter).SerializeToString(), DEADLINE_S
        )
        watch = stream(methods.WATCH, rpc.WatchRequest(create_request={"key": f"{KEY}/quiet".encode()}))
        keep_alive = stream(methods.KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=holder))

        def wait_for_errors():
            for responses in (watch, keep_alive):
                with pytest.raises(grpc.RpcError):
                    next(responses)
            return {status_of(call) for call in (watch, keep_alive, lock.exception())}

        try:
            yield wait_for_errors
        finally:
            for _ in range(2):
                requests.put(None)


def other_cluster_flags(site, flag, cluster):
    root = site.tls("root")
    files = f"--{flag}-cacert={root.ca} --{flag}-cert={root.certificate} --{flag}-key={root.key}"
    return f"--{flag}=https://{cluster.members[0].address} {files}"


def restore(site, snapshot, name, *options):
    cluster = site.new_cluster(name)
    member = cluster.members[0]
    flags = [
        f"--{flag}={member.flags[flag]}"
        for flag in ("initial-cluster", "initial-advertise-peer-urls", "initial-cluster-token")
    ]
    command = [
        sys.executable,
        "-m",
        "kvorum.utl.command",
        "snapshot",
        "restore",
        snapshot,
        f"--data-dir={member.data_dir}",
    ]
    log = commands.run([*command, f"--name={member.name}", *flags, *options]).stderr
    cluster.start()
    return cluster, log
