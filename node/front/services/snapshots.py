"""Maintenance.Snapshot in the front: streams a backup file from apply, with flow control (MA20 to MA23).

The file is unlinked as soon as it is open, so no disconnect or crash leaves it behind.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import API_VERSION, errors
from kvorum.errors import Code, Status, unmarshal_error
from kvorum.node.backup.checksum import CHECKSUM_BYTES
from kvorum.node.front.member import AnyHead, Caller, Member, admit, identified, identify, permit
from kvorum.node.links.frames import BACKUP, BACKUP_REQUEST
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.rpc_pb2 import SnapshotRequest, SnapshotResponse
from kvorum.runtime.side_thread import RunInThread

MAX_SNAPSHOTS: Final = 16
"""Limit on concurrent snapshots; each can pin a copy of the store on disk for as long as its client likes."""

RESERVED: Final = 4
MAX_PER_KEYSPACE: Final = 2
"""So that tenants cannot block the cluster's backups or a move, nor one tenant the others'."""

BLOB_BYTES: Final = 32 << 10
PIECE_BYTES: Final = 8 * BLOB_BYTES
"""Size of each read, done in a thread."""


def close_in_thread(file: int) -> None:
    """Closes an unlinked file in a separate thread. The last close frees it and waits for writeback, up to 0.5 s per
    GiB, which must not block other calls or background work."""
    Thread(target=os.close, args=(file,), name="free", daemon=True).start()


class Snapshots:
    """This front's Snapshot calls in progress. `ask` sends apply a BACKUP_ASK payload."""

    def __init__(
        self,
        member: Member,
        ask: Callable[[bytes], None],
        run_in_thread: RunInThread,
        free: Callable[[int], None] = close_in_thread,
    ) -> None:
        self.member = member
        self.run_in_thread = run_in_thread
        self.free = free
        self.in_flight = 0
        self._ask = ask
        self._asked = 0
        self._waiting: dict[int, SnapshotCall] = {}

    def open(
        self, stream: Any, head: AnyHead, member: Member | None = None, keyspace_id: int = 0
    ) -> SnapshotCall | None:
        """Opens a call, by default for the whole cluster; a learner serves it, too (M25)."""
        member = member or self.member
        caller = admit(member, head, "stream")
        if not isinstance(caller, Caller):
            stream.end(*caller)
            return None
        call = SnapshotCall(self, stream, identified(caller, head, stream), member, keyspace_id)
        member.streams[call] = None
        if caller.needs_leader:
            member.leader_streams[call] = None
        return call

    def ask(self, call: SnapshotCall) -> None:
        """Requests a file. The call's `begin` or `fail` follows, even if the call has closed by then."""
        self.in_flight += 1
        self._asked += 1
        self._waiting[self._asked] = call
        self._ask(BACKUP_REQUEST.pack(self._asked, call.keyspace_id))

    def on_answer(self, data: bytes, at: int) -> None:
        """The payload of a BACKUP frame begins at `data[at]`."""
        number, is_made = BACKUP.unpack_from(data, at)
        text = data[at + BACKUP.size :].decode()
        call = self._waiting.pop(number)
        if is_made:
            call.begin(text)
        else:
            call.fail(text)


class SnapshotCall:
    """One Snapshot stream: a single request, then the file in chunks, then its checksum in a separate message."""

    def __init__(self, service: Snapshots, stream: Any, caller: Caller, member: Member, keyspace_id: int) -> None:
        self._member = member
        self.keyspace_id = keyspace_id
        self._service = service
        self._caller = caller
        self._stream = stream
        self._asked = False
        self._ended = False
        self._file: int | None = None
        self._at = 0
        self._size = 0
        self._reading = False

    def on_message(self, message: bytes) -> None:
        if self._asked or self._ended:
            return  # the transport rejects a second request message
        try:
            SnapshotRequest.FromString(message)
        except DecodeError as error:
            self._end(*unmarshal_error(error))
            return
        self._asked = True
        identify(self._member, self._caller, self._on_user)

    def _on_user(self, user: bytes) -> None:
        permit(self._member, user, Op.IS_ROOT, b"", lambda: self._ask(is_operator=user == INTERNAL_USER), self._end)

    def _ask(self, *, is_operator: bool) -> None:
        if self._ended:
            return
        own = sum(isinstance(stream, SnapshotCall) for stream in self._member.streams) if self.keyspace_id else 0
        reserved = 0 if not own else RESERVED // 2 if is_operator else RESERVED
        if self._service.in_flight >= MAX_SNAPSHOTS - reserved or own > MAX_PER_KEYSPACE:
            self._end(*errors.REQUEST_TOO_MANY_REQUESTS)
        else:
            self._service.ask(self)

    def on_half_close(self) -> None:
        if not self._asked:
            self._end(Code.INTERNAL, "cardinality violation: expected one request message")

    def on_cancel(self, _reason: object) -> None:
        self._forget()

    def on_writable(self) -> None:
        self._go_on()

    def stop(self, status: Status) -> None:
        """See Stoppable."""
        self._end(*status)

    def begin(self, path: str) -> None:
        """Takes ownership of the file and starts streaming."""
        try:
            self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:  # too many files are open
            self.fail(f"cannot read the snapshot: {error}")
            return
        finally:
            Path(path).unlink()
        self._size = os.fstat(self._file).st_size
        if self._ended:
            self._close()
        else:
            self._go_on()

    def fail(self, text: str) -> None:
        """The file could not be created."""
        self._service.in_flight -= 1
        self._end(Code.UNKNOWN, text)

    def _go_on(self) -> None:
        if self._file is not None and not self._reading and not self._ended and self._stream.writable:
            self._reading = True
            self._service.run_in_thread(partial(_read, self._file, self._at, self._size), self._on_read)

    def _on_read(self, messages: list[bytes] | OSError) -> None:
        self._reading = False
        if self._ended:
            self._close()
        elif isinstance(messages, OSError):
            self._end(Code.UNKNOWN, f"cannot read the snapshot: {messages}")
        else:
            for message in messages:
                self._stream.send(message)
            self._at += PIECE_BYTES
            if self._at >= self._size - CHECKSUM_BYTES:
                self._end(Code.OK, "")
            else:
                self._go_on()

    def _end(self, code: int, text: str) -> None:
        if not self._ended:
            self._forget()
            self._stream.end(code, text)

    def _forget(self) -> None:
        """Releases the call; nothing more is sent."""
        self._ended = True
        self._member.streams.pop(self, None)
        self._member.leader_streams.pop(self, None)
        if not self._reading:
            self._close()

    def _close(self) -> None:
        if self._file is not None:
            self._service.free(self._file)
            self._file = None
            self._service.in_flight -= 1


def _read(file: int, at: int, size: int) -> list[bytes] | OSError:
    """The messages of the piece that begins at `at`; after the last of the data comes the checksum."""
    data_bytes = size - CHECKSUM_BYTES
    messages = []
    try:
        for start in range(at, min(at + PIECE_BYTES, data_bytes), BLOB_BYTES):
            end = min(start + BLOB_BYTES, data_bytes)
            messages.append(_message(os.pread(file, end - start, start), data_bytes - end))
        if at + PIECE_BYTES >= data_bytes:
            messages.append(_message(os.pread(file, CHECKSUM_BYTES, data_bytes), 0))
    except OSError as error:
        return error
    return messages


def _message(blob: bytes, remaining_bytes: int) -> bytes:
    return SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob, version=API_VERSION).SerializeToString()
