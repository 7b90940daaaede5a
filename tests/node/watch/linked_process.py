"""The watch process on fake links, with frames of several keyspaces."""

from kvorum.node.links.events import decode_request, encode_marker, encode_revision
from kvorum.node.links.frames import SECTION, Kind, Process, pack_frame, split_sections, unpack_frame
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.watches import Create, encode_create
from kvorum.node.watch.process import Watch
from tests.node.apply.fakes import FRONT, FakeLinks


class WatchUnderTest:
    def __init__(self, **options):
        self.links = FakeLinks(Process.WATCH, **options)
        self.watch = Watch([FRONT], self.links, lambda: 0.0)
        self.events_bytes = 0

    def run(self, *frames):
        self.watch.run_once(Arrivals([], list(frames)))
        while not self.watch.poll_timeout_s():
            self.watch.run_once(Arrivals([], []))

    def receive(self, kind, number, payload):
        section = SECTION.pack(number, len(payload)) + payload
        self.events_bytes += len(section) * (kind == Kind.EVENTS)
        self.run(unpack_frame(pack_frame(Process.APPLY if kind == Kind.EVENTS else FRONT, kind, 0, section)))

    def sent(self, to, kind):
        return [data[offset:] for frame in self.links.take(to, kind) for _, data, offset in split_sections(frame)]

    def requests(self):
        return self.sent(Process.APPLY, Kind.WATCH_REQUEST)

    def delivered(self):
        return b"".join(self.sent(FRONT, Kind.DELIVERIES))

    def create(self, number, handle=1, flags=0):
        """Watches all keys of the keyspace with this ID, in a scope of the same number."""
        self.receive(Kind.WATCHES, number, number.to_bytes(8) + encode_create(Create(handle, b"\0", b"\0", 0, flags)))
        self.receive(Kind.EVENTS, number, encode_marker(decode_request(*self.requests()).request_id, 1, -1))

    def put(self, number):
        self.receive(Kind.EVENTS, number, encode_revision(2, [(False, b"k", b"<new>", b"<old>")], True))
