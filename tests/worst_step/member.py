"""The apply and watch processes of a single member in one thread, with the CPU time of each of their steps."""

import resource
import struct
import time
from collections import Counter
from itertools import batched
from typing import NamedTuple
from unittest.mock import patch

from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES
from kvorum.node.apply.writes import pipeline
from kvorum.node.links.frames import HEADER_BYTES, SECTION, Kind, Process, pack_frame, split_sections, unpack_frame
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.requests import (
    BY_REFERENCE,
    FIRST_READ_SEQUENCE,
    INTERNAL_USER,
    MORE,
    PIECE,
    SHARED_REPLY,
    STREAM_CREDIT,
    AuthMethod,
    Op,
    pack_read,
    pack_user,
)
from kvorum.node.links.watches import ITEM, WatchDelivery, encode_cancel, encode_continue, encode_create
from kvorum.node.watch.process import Watch
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import StoredRole
from tests.node.apply.fakes import FRONT, FakeLinks, parse_replies
from tests.node.apply.parking.member import ParkingMember, keyspace_at

READ_BUDGET_S = 0.2
"""Then the client cancels its reads, whose further slices would be like the earlier ones."""

WRITE_BUDGET_S = 5.0
BATCH_REQUESTS = 250
"""As many as a front passes on at once under load."""

COPY_S_PER_BYTE = 0.00075 / (1 << 20)
"""Copying one large message is exempt from the bound, so this much is deducted for it. So is the kernel's time in that
step, which maps the pages of the copies: on a virtual machine that takes from under 1 to 5 ms per MiB."""

_SUCCESS = (0, SHARED_REPLY, BY_REFERENCE)


class Step(NamedTuple):
    cpu_s: float = 0.0
    process: str = ""


class TooLong(Exception):
    """A write has exceeded WRITE_BUDGET_S. It cannot be cancelled, so the replay ends."""


class MeasuredMember(ParkingMember):
    """It has one tenant, and plays a front with fast clients. Its clock is the thread's CPU time, so that slices end
    where they would on an idle machine."""

    def __init__(self, path):
        self.longest = Step()
        self.outcomes = Counter()
        """The number of responses by their error text, which is empty for a success."""
        self.last_handle = 0
        self._start_watch_process()
        super().__init__(path)
        self.shell.take_replies()  # `create` takes the first reply for its own
        self.address = self.create("tenant")

    @property
    def time(self):
        return self._time + time.thread_time()

    @time.setter
    def time(self, value):
        self._time = value - time.thread_time()

    @property
    def tenant(self):
        return keyspace_at(self, self.address)

    def user(self, name):
        users = self.tenant.users
        return pack_user(name, users.revision, AuthMethod.CERTIFICATE) if users.enabled else b""

    def send_writes(self, requests, caller="root"):
        for batch in batched(requests, BATCH_REQUESTS, strict=False):
            self.submit(self.address, *batch, user=self.user(caller))
            if not self._run_until_idle(WRITE_BUDGET_S):
                raise TooLong

    def send_reads(self, op, request, copies=1, caller="root"):
        body = request if isinstance(request, bytes) else request.SerializeToString()
        sequences = self._send_read_frame(op, [body] * copies, self.user(caller))
        if not self._run_until_idle(READ_BUDGET_S):
            self._send_read_frame(Op.STREAM_CREDIT, [STREAM_CREDIT.pack(one, 0) for one in sequences], INTERNAL_USER)
            if not self._run_until_idle(WRITE_BUDGET_S):
                raise TooLong

    def cancel_watches(self):
        """All in one frame, as when a proxy's connection has closed."""
        self._send_to_watch(b"".join(map(encode_cancel, range(1, self.last_handle + 1))))
        self._run_until_idle(WRITE_BUDGET_S)

    def send_watches(self, creates):
        for batch in batched(creates, BATCH_REQUESTS, strict=False):
            self._send_to_watch(b"".join(map(encode_create, batch)))
            self.run_once()
        self._run_until_idle(READ_BUDGET_S)

    def add_permissions(self, role, keys, is_per_user):
        """Stores them in one write, outside any step."""
        users = self.tenant.users
        changed = StoredRole.FromString(users._roles[role].SerializeToString())
        field = changed.per_user if is_per_user else changed.keyPermission
        field.extend(Permission(permType=Permission.READWRITE, key=key) for key in keys)
        field.sort(key=lambda permission: permission.key)
        self.tenant.add_rows(users._enable_identities() + users._store_role(changed))
        users._permissions.invalidate()

    def reopen(self):
        """Restarts the member, which moves its rows to files and drops its watches. Loading is no step."""
        self._start_watch_process()
        self.crash()

    def close(self):
        with patch.object(pipeline, "FINISH_PARKED_S", 0.0):
            super().close()

    def run_once(self, *frames):
        """One step of each process, and the front's reaction."""
        apply_sent, watch_sent = _take_all(self.shell.links), _take_all(self._watch_links)
        self._on_replies(apply_sent)
        self._on_deliveries(watch_sent.get((FRONT, Kind.DELIVERIES), ()))
        requests = map(unpack_frame, watch_sent.get((Process.APPLY, Kind.WATCH_REQUEST), ()))
        self._measure("apply", self.shell.apply, self.shell.links, Arrivals(list(requests), list(frames)))
        events = map(unpack_frame, apply_sent.get((Process.WATCH, Kind.EVENTS), ()))
        arrivals, self._for_watch = Arrivals([], [*events, *self._for_watch]), []
        self._measure("watch", self._watch, self._watch_links, arrivals)

    def _measure(self, name, process, links, arrivals):
        system_before_s = _system_time_s()
        started = time.thread_time()
        process.run_once(arrivals)
        took_s = time.thread_time() - started
        system_s = _system_time_s() - system_before_s
        largest_bytes = max((len(frame) for frames in links.sent.values() for frame in frames), default=0)
        if largest_bytes > LARGE_REPLY_BYTES:
            took_s -= system_s + largest_bytes * COPY_S_PER_BYTE
        self.longest = max(self.longest, Step(took_s, name))

    def _start_watch_process(self):
        self._watch_links = FakeLinks(Process.WATCH)
        self._watch = Watch([FRONT], self._watch_links, lambda: self.time)
        self._for_watch = []

    def _run_until_idle(self, budget_s):
        """Returns False if the work outlasts the budget."""
        deadline = time.thread_time() + budget_s
        while self._has_work():
            if time.thread_time() > deadline:
                return False
            self.run_once()
            if not (self.shell.links.sent or self._watch_links.sent):
                self.time += min(self.shell.apply.poll_timeout_s(), self._watch.poll_timeout_s())
        return True

    def _has_work(self):
        return bool(
            self.shell.links.sent
            or self._watch_links.sent
            or self.machine.parking.queues
            or self.shell.components.reads.backlog.reads
            or not self.shell.apply.poll_timeout_s()
            or not self._watch.poll_timeout_s()
            or not self.tenant.store.compaction.is_idle
        )

    def _send_read_frame(self, op, bodies, user):
        first = FIRST_READ_SEQUENCE + self.sequence
        self.sequence += len(bodies)
        records = [pack_read(op, number, body, 0, user, self.address) for number, body in enumerate(bodies, first)]
        self.run_once(unpack_frame(pack_frame(FRONT, Kind.READS, 0, b"".join(records))))
        return range(first, first + len(bodies))

    def _send_to_watch(self, items):
        payload = self.tenant.id.to_bytes(8) + items
        section = SECTION.pack(1, len(payload)) + payload
        self._for_watch.append(unpack_frame(pack_frame(FRONT, Kind.WATCHES, 0, section)))

    def _on_replies(self, sent):
        for _, code, body in parse_replies(sent.get((FRONT, Kind.REPLIES), ())):
            if not code & MORE:
                self.outcomes["" if code in _SUCCESS else body.decode(errors="replace")] += 1
        for frame in sent.get((FRONT, Kind.PIECES), ()):
            self.shell.components.reads.sender.on_credit(FRONT, PIECE.unpack_from(frame, HEADER_BYTES)[0], 1)

    def _on_deliveries(self, frames):
        """Requests the next slice for each watch that catches up."""
        for frame in frames:
            for _, data, offset in split_sections(frame):
                while offset < len(data):
                    item, count, _, size_bytes, _ = ITEM.unpack_from(data, offset)
                    if item in (WatchDelivery.SLICE, WatchDelivery.REFERENCES):
                        handles = struct.unpack_from(f"<{count}Q", data, offset + ITEM.size + 8)
                        self._send_to_watch(b"".join(map(encode_continue, handles)))
                    offset += ITEM.size + size_bytes


def _system_time_s():
    return resource.getrusage(resource.RUSAGE_THREAD).ru_stime


def _take_all(links):
    """The frames sent, by receiver and kind. Their credit is returned."""
    sent, links.sent = links.sent, {}
    for (receiver, kind), frames in sent.items():
        links.grant(receiver, kind, sum(len(frame) - HEADER_BYTES for frame in frames))
    return sent
