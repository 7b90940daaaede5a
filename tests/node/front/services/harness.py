"""A front's services without I/O, and the ids of their member and cluster."""

from __future__ import annotations

from google.protobuf.message import Message

from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Limits, Member, UnaryHandler
from kvorum.node.front.services import cluster, maintenance
from kvorum.node.links.frames import HEADER_BYTES, Kind, Process
from kvorum.node.links.requests import READ, REPLY, Op
from kvorum.node.links.state import StateQueries
from kvorum.node.raft.changes import decode_requests
from tests.fakes import Clock, Head, Responses
from tests.node.front.calls import make_calls

MEMBER, CLUSTER = 0x8E9E05C52164694D, 0xCDF818194E3A8C32

NOW_S = 1_700_000_000.9


class Front:
    def __init__(self) -> None:
        self.sent: list[tuple[int, int, bytes]] = []
        self.queries: list[tuple[int, bytes]] = []
        self.clock = Clock()
        calls = self.calls = make_calls(
            member=MEMBER, send=lambda process, kind, payload: self.sent.append((process, kind, payload))
        )
        self.states = StateQueries(
            lambda process, _kind, payload: self.queries.append((process, payload)), self.clock.call_later
        )
        member = self.member = Member(MEMBER, CLUSTER, Limits(1_572_864, 128, 2, 7.0), KeyspaceCalls(calls))
        self.sink = Responses()
        self.unary: dict[str, UnaryHandler] = {
            **cluster.unary_handlers(member, max_learners=3, unix_s=lambda: NOW_S),
            **maintenance.unary_handlers(member, self.states),
        }

    def call(self, method: str, request: Message | bytes) -> list[tuple[object, ...]]:
        body = request if isinstance(request, bytes) else request.SerializeToString()
        self.unary[f"/etcdserverpb.{method}"](self.sink(5), Head(), body)
        results = self.sink.take()
        assert all(token == 5 for token, *_ in results)
        return [tuple(response) for _, *response in results]

    def change(self) -> tuple[int, bytes]:
        """Passes the root check, and returns the op and body of the single change sent to raft."""
        ((_, _, payload),) = self.sent
        _, op, _, _, sequence = READ.unpack_from(payload)
        assert op == Op.IS_ROOT
        self.sent.clear()
        self.calls.on_replies(bytes(HEADER_BYTES) + REPLY.pack(sequence, 0, 0))
        ((process, kind, payload),) = self.sent
        assert (process, kind) == (Process.RAFT, Kind.CHANGES)
        (change_request,) = decode_requests(payload)
        return change_request.op, change_request.body
