"""A relay for one plain gRPC connection, which classifies its requests. A proxy's metrics also count its own calls."""

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, WatchProgressRequest, WatchRequest

RENEWALS: Final = "renewals"
PROGRESS_REQUESTS: Final = "progress_requests"

_PREFACE_BYTES: Final = 24
_FRAME_HEADER_BYTES: Final = 9
_MESSAGE_HEADER_BYTES: Final = 5
_DATA: Final = 0
_HEADERS: Final = 1
_PROGRESS: Final = WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()
_RENEWAL_TAG: Final = LeaseKeepAliveRequest(ID=1).SerializeToString()[:1]


def _kind_of(message: bytes) -> str:
    if message == _PROGRESS:
        return PROGRESS_REQUESTS
    return RENEWALS if message.startswith(_RENEWAL_TAG) else "other_messages"


def count_requests(sent: bytes) -> Counter[str]:
    """Counts the calls and messages in all that a client has sent so far. No message may span two frames."""
    counts: Counter[str] = Counter()
    offset = _PREFACE_BYTES
    while offset + _FRAME_HEADER_BYTES <= len(sent):
        frame_type = sent[offset + 3]
        start = offset + _FRAME_HEADER_BYTES
        offset = start + int.from_bytes(sent[offset : offset + 3])
        if offset > len(sent):
            break
        if frame_type == _HEADERS:
            counts["calls"] += 1
        while frame_type == _DATA and start < offset:
            body = start + _MESSAGE_HEADER_BYTES
            start = body + int.from_bytes(sent[start + 1 : body])
            counts[_kind_of(sent[body:start])] += 1
    return counts


def _copy(source: socket.socket, target: socket.socket, record: bytearray) -> None:
    with suppress(OSError):  # Either side has closed.
        while data := source.recv(65536):
            record += data
            target.sendall(data)


@contextmanager
def tapped(address: str) -> Iterator[tuple[str, bytearray]]:
    """Yields the relay's address, and the bytes that its client has sent. It refuses a second connection."""
    host, _, port = address.rpartition(":")
    sent = bytearray()

    def relay() -> None:
        with listener:
            client, _ = listener.accept()
        with client:
            threading.Thread(target=_copy, args=(server, client, bytearray()), daemon=True).start()
            _copy(client, server, sent)

    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection((host, int(port))) as server:
        relay_address = f"127.0.0.1:{listener.getsockname()[1]}"
        threading.Thread(target=relay, daemon=True).start()
        yield relay_address, sent
