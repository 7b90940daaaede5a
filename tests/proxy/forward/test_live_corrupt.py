"""Malformed replies from a member affect only the calls that get them."""

import json
from pathlib import Path
from typing import Final

import grpc
import pytest

from kvorum.base.protocol import methods as paths
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import CancelReason
from loadtest.harness import processes
from tests.kvorum.base.wire.serving import Serving
from tests.servers import start_proxy

pytestmark = pytest.mark.live

GARBAGE: Final = (b"\xff\xff", b"\x0a\x7f", b"\x0a\x01\xff")
"""A truncated message, a truncated header, and an unparsable header."""

STREAMS: Final = (paths.WATCH, paths.KEEP_ALIVE, paths.LOCK, paths.CAMPAIGN, paths.OBSERVE, paths.RANGE_STREAM)
UNARY: Final = [path for path in paths.UNARY if path not in (*STREAMS, paths.HEALTH_CHECK) and ".Cluster/" not in path]
TIMEOUT_S: Final = 1.0
FILE: Final = """
reader: {user: counter, password: secret}
tenants:
  - {name: one, namespace: one/, authorities: [localhost], limits: {keys: 10}}
  - {name: other, namespace: other/, authorities: [127.0.0.1]}
"""


class GarbageStream:
    """The member's side of a stream: responds to each request with garbage."""

    def __init__(self, stream: ServerStream, reply: bytes) -> None:
        self.stream = stream
        self.reply = reply

    def on_message(self, message: bytes) -> None:
        self.stream.send(self.reply)

    def on_half_close(self) -> None: ...

    def on_cancel(self, reason: CancelReason) -> None: ...

    def on_writable(self) -> None: ...


def garbage_member(reply: bytes) -> Serving:

    def respond(call, head: Head, message: bytes) -> None:
        call.reply(reply)

    def open_stream(stream: ServerStream, head: Head) -> GarbageStream:
        return GarbageStream(stream, reply)

    unary = dict.fromkeys(set(paths.UNARY) - set(STREAMS), respond)
    return Serving(unary=unary, streams=dict.fromkeys((*STREAMS, paths.HEALTH_WATCH), open_stream))


def is_proxy_failure(error: grpc.RpcError) -> bool:
    """Whether the proxy died during the call. Unknown storage usage is a legitimate UNAVAILABLE."""
    return error.code() is grpc.StatusCode.UNAVAILABLE and "is temporarily unknown" not in error.details()


def call_every_method(address: str) -> None:
    """Calls each method with an empty request and with one that has a key; any status but a proxy failure is
    accepted."""
    with grpc.insecure_channel(address) as channel:
        for request in (b"", b"\x0a\x01k"):
            for path in UNARY:
                call = channel.unary_unary(path)
                try:
                    call(request, timeout=TIMEOUT_S)
                except grpc.RpcError as error:
                    assert not is_proxy_failure(error), (path, error)
            replies = [channel.stream_stream(path)(iter([request]), timeout=TIMEOUT_S) for path in STREAMS]
            for path, stream in zip(STREAMS, replies, strict=True):
                try:
                    list(stream)
                except grpc.RpcError as error:
                    assert not is_proxy_failure(error), (path, error)


@pytest.mark.full
@pytest.mark.parametrize("reply", GARBAGE)
@pytest.mark.parametrize("mode", ["plain", "registered", "leasing", "tenants"])
def test_proxy_survives_malformed_member_replies(mode: str, reply: bytes, tmp_path: Path) -> None:
    flags = {"endpoints-auto-sync-interval": "100ms", "experimental-serializable-ordering": "true"}
    if mode == "registered":
        flags |= {"resolver-prefix": "proxies/", "resolver-ttl": "2"}
    elif mode == "leasing":
        flags |= {"experimental-leasing-prefix": "leasing/"}
    elif mode == "tenants":
        file = tmp_path / "tenants.yaml"
        file.write_text(FILE)
        flags |= {"namespaces-file": str(file)}
    with garbage_member(reply) as member, start_proxy([f"127.0.0.1:{member.port}"], flags) as proxy:
        pids = processes.tree(proxy.pid)
        call_every_method(proxy.address)
        if mode == "tenants":
            call_every_method(proxy.address.replace("127.0.0.1", "localhost"))
        assert processes.tree(proxy.pid) == pids
        log_lines = [json.loads(line) for line in proxy.log_path.read_text().splitlines() if line.startswith("{")]
        assert all(line["level"] in ("info", "warn") for line in log_lines), log_lines
