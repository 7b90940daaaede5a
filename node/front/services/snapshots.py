"""Maintenance.Snapshot in the front: streams a backup file from apply, with flow control (MA20 to MA23).

The file is unlinked as soon as it is open, so no disconnect or crash leaves it behind.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Final

from kvorum import API_VERSION
from kvorum.base.etcd_files.checksum import CHECKSUM_BYTES
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code
from kvorum.node.front.member import (
    Caller,
    CallHeaders,
    Member,
    authorize,
    check_metadata,
    resolve_user,
    with_credentials,
)
from kvorum.node.front.services.streams import StreamedCall
from kvorum.node.links.frames import BACKUP, BACKUP_REQUEST
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.rpc_pb2 import SnapshotRequest, SnapshotResponse

MAX_SNAPSHOTS: Final = 16
"""Limit on concurrent snapshots; each can pin a copy of the store on disk for as long as its client likes."""

RESERVED_SLOTS: Final = 4
MAX_PER_KEYSPACE: Final = 2
"""So that tenants cannot block the cluster's backups or a move, nor one tenant the others'."""

BLOB_BYTES: Final = 32 << 10
PIECE_BYTES: Final = 8 * BLOB_BYTES
"""Size of each read, done in a thread."""


def close_in_thread(fd: int) -> None:
    """Closes an unlinked file in a separate thread. The last close frees it and waits for writeback, up to 0.5 s per
    GiB, which must not block other calls or background work."""
    Thread(target=os.close, args=(fd,), name="free", daemon=True).start()


@dataclass(eq=False)
class SnapshotService:
    """This front's Snapshot calls in progress. `send_request` sends apply a BACKUP_REQUEST payload."""

    send_request: Callable[[bytes], None]
    run_in_thread: RunInThread
    close_file: Callable[[int], None] = close_in_thread

    def __post_init__(self) -> None:
        self.in_flight = 0
        self._last_request_id = 0
        self._waiting: dict[int, SnapshotCall] = {}

    def open(self, member: Member, stream: ReplyStream, head: CallHeaders) -> SnapshotCall | None:
        """Opens a call, in the default keyspace for the whole cluster; a learner serves it, too (M25)."""
        caller = check_metadata(member, head, "stream")
        if not isinstance(caller, Caller):
            stream.end(*caller)
            return None
        call = SnapshotCall(self, stream, with_credentials(member, caller, head, stream.peer), member)
        member.streams[call] = None
        if caller.needs_leader:
            member.leader_streams[call] = None
        return call

    def request_file(self, call: SnapshotCall) -> None:
        """Requests a file. The call's `start_streaming` or `fail` follows, even if the call has closed by then."""
        self.in_flight += 1
        self._last_request_id += 1
        self._waiting[self._last_request_id] = call
        self.send_request(BACKUP_REQUEST.pack(self._last_request_id, call.keyspace_id))

    def on_backup_result(self, data: bytes, offset: int) -> None:
        """The payload of a BACKUP frame begins at `data[offset]`."""
        request_id, succeeded = BACKUP.unpack_from(data, offset)
        text = data[offset + BACKUP.size :].decode(errors="surrogateescape")
        call = self._waiting.pop(request_id)
        if succeeded:
            call.start_streaming(text)
        else:
            call.fail(text.encode(errors="backslashreplace").decode())


class SnapshotCall(StreamedCall):
    """One Snapshot stream: a single request, then the file in chunks, then its checksum in a separate message."""

    request_type = SnapshotRequest

    def __init__(self, service: SnapshotService, stream: ReplyStream, caller: Caller, member: Member) -> None:
        super().__init__(member, stream, caller)
        self.keyspace_id = member.calls.keyspace_id
        self._service = service
        self._fd: int | None = None
        self._offset = 0
        self._size = 0
        self._reading = False

    def on_request(self, _request: SnapshotRequest) -> None:
        resolve_user(self._member, self.caller, self._on_user)

    def _on_user(self, user: bytes) -> None:
        request_file = partial(self._request_file, is_operator=user == INTERNAL_USER)
        authorize(self._member, user, Op.IS_ROOT, b"", request_file, self._close)

    def _request_file(self, *, is_operator: bool) -> None:
        if self._closed:
            return
        keyspace_snapshots = (
            sum(isinstance(stream, SnapshotCall) for stream in self._member.streams) if self.keyspace_id else 0
        )
        reserved = 0 if not keyspace_snapshots else RESERVED_SLOTS // 2 if is_operator else RESERVED_SLOTS
        if self._service.in_flight >= MAX_SNAPSHOTS - reserved or keyspace_snapshots > MAX_PER_KEYSPACE:
            self._close(*reject(Reason.CALL_LIMIT))
        else:
            self._service.request_file(self)

    def on_cancel(self, reason: object) -> None:
        super().on_cancel(reason)
        if not self._reading:
            self._close_file()

    def start_streaming(self, path: str) -> None:
        """Takes ownership of the file and starts streaming."""
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:  # too many files are open
            self.fail(f"cannot read the snapshot: {error}")
            return
        finally:
            Path(path).unlink()
        self._size = os.fstat(self._fd).st_size
        if self._closed:
            self._close_file()
        else:
            self.on_writable()

    def fail(self, text: str) -> None:
        self._service.in_flight -= 1
        self._close(Code.UNKNOWN, text)

    def on_writable(self) -> None:
        """Reads the next piece, unless a read is in flight."""
        if self._fd is not None and not self._reading and not self._closed and self._stream.writable:
            self._reading = True
            self._service.run_in_thread(partial(_read_chunks, self._fd, self._offset, self._size), self._on_read)

    def _on_read(self, messages: list[bytes] | OSError) -> None:
        self._reading = False
        if self._closed:
            self._close_file()
        elif isinstance(messages, OSError):
            self._close(Code.UNKNOWN, f"cannot read the snapshot: {messages}")
        else:
            for message in messages:
                self._stream.send(message)
            self._offset += PIECE_BYTES
            if self._offset >= self._size - CHECKSUM_BYTES:
                self._close(Code.OK, "")
            else:
                self.on_writable()

    def _close_file(self) -> None:
        if self._fd is not None:
            self._service.close_file(self._fd)
            self._fd = None
            self._service.in_flight -= 1


def _read_chunks(fd: int, offset: int, size: int) -> list[bytes] | OSError:
    """The messages of the piece that begins at `offset`; after the last of the data comes the checksum."""
    data_bytes = size - CHECKSUM_BYTES
    try:
        piece = os.pread(fd, PIECE_BYTES + CHECKSUM_BYTES, offset)
    except OSError as error:
        return error
    piece_bytes = min(PIECE_BYTES, data_bytes - offset)
    messages = []
    for start in range(0, piece_bytes, BLOB_BYTES):
        end = min(start + BLOB_BYTES, piece_bytes)
        messages.append(_encode_chunk(piece[start:end], data_bytes - offset - end))
    if offset + PIECE_BYTES >= data_bytes:
        messages.append(_encode_chunk(piece[piece_bytes:], 0))
    return messages


def _encode_chunk(blob: bytes, remaining_bytes: int) -> bytes:
    return SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob, version=API_VERSION).SerializeToString()
