"""Checks each row of docs/operations/rejections.md with etcd's Go client, against the transport with stub services."""

import asyncio
import json
import re
import subprocess
import time
from functools import partial
from types import SimpleNamespace

import pytest

from kvorum import errors
from kvorum.base.net.listeners import bind_tcp
from kvorum.base.protocol import methods
from kvorum.base.protocol.request_kinds import MAY_RELEASE
from kvorum.base.tenancy.time_slices import TimeSlices
from kvorum.base.wire import accepted_protocol, server
from kvorum.base.wire.admission.gate import Gate
from kvorum.base.wire.admission.input_budget import InputBudget
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject, rejections
from kvorum.base.wire.admission.wait_queue import WaitQueue
from kvorum.base.wire.grpc.server_calls import ServerStream, UnaryCall
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.tenant_input import TenantInput
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.transport import acceptor
from kvorum.errors import ApiError, Code
from kvorum.pb.operator_pb2 import RateReport
from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse, ResponseHeader, WatchRequest, WatchResponse
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.calls import with_admission
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.keyspace_tenant import KeyspaceTenant
from kvorum.proxy.tenants.tokens import NOT_CHECKED
from kvorum.server.watch.stream import rejection_text
from loadtest.generators import go_load
from tests.docs.citations import ROOT
from tests.kvorum.base.wire.serving import Echo, accept
from tests.waiting import DEADLINE_S

PAGE = (ROOT / "docs/operations/rejections.md").read_text()
ROWS = [[cell.strip() for cell in line.split("|")[1:-1]] for line in PAGE.splitlines() if line.startswith("| ")][1:]
GO_CALLS = {"large write": "upload", "login for a watch": "stream login"}
CASES = [
    pytest.param(reason, GO_CALLS.get(call, call), outcome, sends, applied, id=f"{reason}-{call}")
    for sends, reasons, _when, client, applied in ROWS
    for reason in reasons.replace("`", "").split(", ")
    for calls, outcome in (part.split(": ") for part in client.split("; "))
    for call in calls.split(", ")
]

ATTEMPTS = 3
"""A limit rejects this many attempts. gRPC itself makes up to two, so only a client that retries gets past it."""

UNARY = (methods.RANGE, methods.PUT, methods.TXN, methods.DELETE_RANGE, methods.LEASE_REVOKE, methods.AUTHENTICATE)
HEADER = ResponseHeader(revision=2)


class Stub:
    """A server whose limit is lifted after some rejections, or after it has interrupted one call."""

    def __init__(self, patch):
        self.loop = asyncio.get_running_loop()
        self.patch = patch.setattr
        self.lift = patch.undo
        self.hits = self.executed = 0
        self.check = self.interrupt = self.on_connect = None
        self.pool = MemoryPool(self.loop.call_later, self.loop.time)
        self.server = server.Server(
            unary=dict.fromkeys(UNARY, self.handle),
            streams={methods.WATCH: partial(Watch, self), methods.KEEP_ALIVE: partial(Renewal, self)},
            limits=ServerLimits(),
            pool=self.pool,
        )

    def connect(self):
        if self.on_connect:
            self.on_connect()
        return self.server.protocol_factory()

    def hit(self, attempts=ATTEMPTS):
        self.hits += 1
        if self.hits == attempts:
            self.lift()

    def count(self, owner, name, attempts=ATTEMPTS):
        """Each call of this method is a rejection."""
        method = getattr(owner, name)
        self.patch(owner, name, lambda *args, **kwargs: (method(*args, **kwargs), self.hit(attempts))[0])

    def handle(self, call, head, _request):
        if self.check and (status := self.check(head.path)):
            call.fail(*status)
            self.hit()
            return
        self.executed += 1
        if not self.interrupts(call):
            call.reply(b"")

    def interrupts(self, call):
        interrupt, self.interrupt = self.interrupt, None
        if interrupt:
            self.hits += 1
            self.loop.call_soon(interrupt, self.server.clients[0], call)
        return bool(interrupt)


class Watch(Echo):
    """Sends revisions 1 and 2, and is interrupted between them."""

    def __init__(self, stub, stream, head):
        super().__init__(stream, head)
        self.stub = stub

    def on_message(self, message):
        request = WatchRequest.FromString(message)
        if self.stub.check and (status := self.stub.check(methods.WATCH)):
            self.stub.hit()
            self.send(watch_id=-1, created=True, canceled=True, cancel_reason=rejection_text(*status))
        elif request.HasField("create_request"):
            self.send(created=True)
            for revision in range(request.create_request.start_revision, 3):
                self.send(events=[{"kv": {"mod_revision": revision}}])
                if self.stub.interrupts(self.stream):
                    break

    def send(self, **fields):
        self.stream.send(WatchResponse(header=HEADER, **fields).SerializeToString())


class Renewal(Echo):
    def __init__(self, stub, stream, head):
        super().__init__(stream, head)
        self.stub = stub

    def on_message(self, _message):
        if self.stub.check and (status := self.stub.check(methods.KEEP_ALIVE)):
            self.stub.hit()
            self.stream.end(*status)
            return
        self.stream.send(LeaseKeepAliveResponse(header=HEADER, ID=1, TTL=60).SerializeToString())


# The limits. Each is a function that sets it up in a stub.


def filled(part):
    """Other clients take this part of the pool as soon as the client has connected."""

    def set_up(stub):
        ledger = stub.pool.ledger
        stub.on_connect = lambda: stub.patch(ledger, "used_bytes", int(part * ledger.max_bytes))
        stub.count(ServerConnection, "end_stream")
        stub.count(ServerConnection, "_reject_call")

    return set_up


def missed_deadlines(stub):
    stub.patch(Gate, "unchecked_calls", property(lambda _: 0, lambda *_: None))
    stub.patch(Gate, "_is_shed", lambda *_: True)
    stub.count(ServerConnection, "end_stream")
    stub.count(ServerConnection, "_reject_call")


def stalled_request(stub):
    def track(holder, _size_bytes):
        if isinstance(holder, InputBudget):
            stub.loop.call_soon(drop_backlogs, holder)

    stub.patch(stub.pool.output, "track", track)
    stub.count(InputBudget, "_reject_request")


def drop_backlogs(holder):
    for backlog in list(holder.backlogs()):
        backlog.drop()


def failing(check):
    return lambda stub: stub.patch(stub, "check", check)


def time_out_in_queue(_path):
    queue, statuses = WaitQueue(), []
    queue.add(statuses.append, deadline=0)
    queue.expire(now=0)
    return statuses[0]


def connection_memory(stub):
    stub.patch(stub.pool.ledger, "used_bytes", stub.pool.ledger.max_bytes)
    paused_accepting(stub)


def descriptors(stub):
    stub.patch(acceptor, "descriptor_limit", lambda: 0)
    paused_accepting(stub)


def paused_accepting(stub):
    stub.patch(acceptor, "ACCEPT_PAUSE_S", 0.01)
    stub.count(acceptor.Acceptor, "_pause")


def stream_limit(stub):
    stub.patch(stub.server.shared, "max_streams", 0)
    stub.count(ServerConnection, "_reject_stream")


def unfinished_messages(stub):
    """Only a message in several frames is buffered, so the client's key is long."""
    stub.patch(stub.server.limits, "unfinished_bytes", 0)
    stub.count(UnaryCall, "fail_input")
    stub.count(ServerStream, "fail_input")


def message_size(stub):
    stub.patch(stub.server.limits, "message_bytes", 1)
    stub.patch(stub.server.shared, "max_single_frame_message", 1)
    stub.count(ServerConnection, "end_stream")


def header_size(stub):
    stub.patch(stub.server.limits, "header_list_bytes", 300)
    stub.count(ServerConnection, "_on_unrouted_request")


def over_tenant_limit(path):
    limits = Limits(requests_per_second=1, watches=1)
    tenant = KeyspaceTenant(TenantEntry(name="shop", keyspace="shop", limits=limits), lambda: 1.0)
    with pytest.raises(ApiError) as rejected:
        for _ in range(10):
            tenant.open_watch() if path == methods.WATCH else tenant.count_request(path)
    return rejected.value.status


def tenant_rate(stub):
    """The proxy's admission is real, and the tenant has just used up its rate."""
    entry = TenantEntry(name="shop", keyspace="shop", limits=Limits(requests_per_second=10))
    tenant = KeyspaceTenant(entry, stub.loop.time)
    callers = SimpleNamespace(resolve_or_wait=lambda *_: Caller("", False, (), None, tenant))

    def handle(call, head, request):
        tenant.rates[RateReport.REQUESTS].charge(12)
        with_admission(callers, head.path, lambda *_: stub.handle(call, head, request))(call, head, request)

    for path in (methods.DELETE_RANGE, methods.LEASE_REVOKE):
        stub.patch(stub.server.routes[path], "handler", handle)
    stub.patch(stub, "check", lambda path: None if path in MAY_RELEASE else over_tenant_limit(path))


def shedding_proxy(stub):
    stub.patch(accepted_protocol, "_DISMISS_AFTER_S", 0)
    stub.patch(stub.server, "is_shedding", True)
    stub.patch(stub.server, "resets_backoff", True)
    stub.count(accepted_protocol.AcceptedProtocol, "_dismiss", attempts=1)


def interrupting(interrupt):
    """`interrupt` gets the connection's protocol, and an executed call or a watch that has had an event."""
    return lambda stub: setattr(stub, "interrupt", interrupt)


def stalled_response(protocol, call):
    (call.send if call.route.is_endless else call.reply)(bytes(1 << 20))
    protocol.write()
    drop_backlogs(protocol)


def tenant_connections(protocol, _call):
    """The call has identified its tenant, whose only connection is another one."""
    tenants = TenantInput(TimeSlices(asyncio.get_running_loop().call_soon, time.monotonic), lambda _: "a", lambda _: 1)
    tenants.move(None, "a")
    protocol._find_input_share(tenants)
    protocol.write()


def unresponsive_client(protocol, _call):
    for days in (1, 2):
        protocol.tick(time.monotonic() + days * 86400)


def retirement(protocol, call):
    protocol.retire()
    if not call.route.is_endless:
        call.reply(b"")


LIMITS = {
    "missed_deadlines": missed_deadlines,
    "call_memory": filled(1.0),
    "input_memory": filled(1.0),
    "stalled_request": stalled_request,
    "queue_timeout": failing(time_out_in_queue),
    "call_limit": failing(lambda _: reject(Reason.CALL_LIMIT)),
    "backlog": failing(lambda _: reject(Reason.BACKLOG)),
    "token check": failing(lambda _: NOT_CHECKED),
    "stream_memory": filled(1.2),
    "session_memory": filled(1.2),
    "connection_memory": connection_memory,
    "descriptors": descriptors,
    "stalled_response": interrupting(stalled_response),
    "stream_limit": stream_limit,
    "unfinished messages": unfinished_messages,
    "message size": message_size,
    "header size": header_size,
    "request size": failing(lambda _: errors.REQUEST_TOO_LARGE),
    "storage quota": failing(lambda _: errors.NO_SPACE),
    "tenant limit": tenant_rate,
    "tenant watches": failing(over_tenant_limit),
    "whole response": failing(lambda _: errors.response_too_large(1 << 20)),
    "undelivered response": interrupting(lambda _, call: call.fail(*errors.undelivered_response("too large"))),
    "request timeout": interrupting(lambda _, call: call.fail(*errors.TIMEOUT)),
    "flood": interrupting(lambda protocol, _: protocol.data_received(frames.frame(0xFF, 0, 0, b"") * 30_000)),
    "pings": interrupting(lambda protocol, _: protocol.data_received(frames.ping(bytes(8), ack=False) * 5)),
    "tenant connections": interrupting(tenant_connections),
    "unresponsive client": interrupting(unresponsive_client),
    "stalled socket": interrupting(lambda protocol, _: protocol.transport._drop_output()),
    "failover": interrupting(lambda protocol, _: protocol.abort()),
    "shedding proxy": shedding_proxy,
    "retirement": interrupting(retirement),
}


def test_every_reason_has_a_row_and_every_row_a_check():
    labels = [label for row in ROWS for label in re.findall(r"`(\w+)`", row[1])]
    assert sorted(labels) == sorted(reason.value for reason in Reason)
    assert {case.values[0] for case in CASES} == set(LIMITS)


async def run_client(reason, call):
    """Returns the stub, and the error that has reached the application, or ""."""
    with pytest.MonkeyPatch.context() as patch:
        stub, sock = Stub(patch), bind_tcp("127.0.0.1", 0)
        LIMITS[reason](stub)
        listener = accept(sock, stub.connect, None, stub.pool)
        flags = {"load": "single", "call": call, "endpoint": f"127.0.0.1:{sock.getsockname()[1]}"}
        flags |= {"timeout": f"{DEADLINE_S}s", "prefix": "k" * (20_000 if reason == "unfinished messages" else 10)}
        command = [go_load.build("overload"), *(f"-{name}={value}" for name, value in flags.items())]
        try:
            output = await asyncio.to_thread(subprocess.check_output, command, stdin=subprocess.DEVNULL)
        finally:
            listener.close()
            await stub.server.shutdown(0)
    return stub, "".join(json.loads(output)["errors"])


@pytest.mark.full
@pytest.mark.live
@pytest.mark.parametrize(("reason", "call", "outcome", "sends", "applied"), CASES)
def test_go_client_reacts_as_documented(reason, call, outcome, sends, applied, go_modules):
    before = rejections.copy()
    stub, error = asyncio.run(run_client(reason, call))
    counted = {counted.value for counted in rejections - before}
    codes = {Code(code).name for route in stub.server.routes.values() for code in route.failed} - {"CANCELLED"}
    assert codes <= set(re.findall(r"[A-Z_]+", sends))
    if call.endswith("login"):
        assert codes <= {"UNAVAILABLE"} and "etcdserver" not in error
    if outcome == "unaffected":
        assert (error, counted, codes, stub.executed) == ("", set(), set(), 1)
        return
    assert stub.hits
    if reason in {known.value for known in Reason}:
        assert counted == {reason}
    if outcome.startswith("error"):
        assert any(text in error for text in re.findall("`(.+?)`", outcome if "`" in outcome else sends)), error
        assert stub.hits == 1 + ("after one retry" in outcome)
    else:
        assert outcome in ("retries", "resumes", "waits") and not error
    if call in ("write", "upload", "delete"):
        assert stub.executed == {"no": 0, "maybe": 1, "yes": 1, "": 1}[applied]
