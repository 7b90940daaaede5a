"""The shell of a waiting member. It runs in the main process, before the supervisor starts the member's processes.

The peer port serves the calls of --join. The client port serves `cluster init`, and fails every other call with the
reason for the wait. The member is live but not ready, so that an orchestrator does not restart it.
"""

import asyncio
import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import orjson

from kvorum.base.protocol import methods
from kvorum.base.runtime.exit import PermanentFailure
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.exchange import TEXT, Exchange, Request
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.server import Server
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from kvorum.errors import MEMBER_WAITING, ApiError, Code, Status
from kvorum.node import datadir, tls
from kvorum.node.config import Config
from kvorum.node.identity import MemberIdentity
from kvorum.node.join import calls, waiting
from kvorum.node.join.files import JoinFiles
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import POLL_INTERVAL_S, Candidate, OldData, Settings, Steps, T, WaitingMember
from kvorum.node.links.stats import SERIES
from kvorum.node.processes.child import Listener, ListenerKind
from kvorum.node.processes.supervisor import ExitStatus
from kvorum.node.raft.peers.identity import StreamRejected, sender_cluster
from kvorum.node.raft.peers.peer import ENTRIES, FORWARD, MESSAGES
from kvorum.node.start.bootstrap import stored_identity
from kvorum.node.start.interrupt import interruptible
from kvorum.pb.join_pb2 import AgreeRequest, CommitRequest, InitRequest, InitResponse, JoinStatus, JoinStatusRequest

LOG_INTERVAL_S: Final = 60.0
"""A reason for waiting is logged when it is new, and again at this interval."""

SHUTDOWN_S: Final = 0.5
LIMITS: Final = ServerLimits(message_bytes=2 << 20, connections=1024)

_METRIC: Final = "kvorum_member_waiting"


def wait_for_identity(
    config: Config,
    listeners: Sequence[Listener],
    last_run: ExitStatus | None,
    log: Logger,
    notify: Callable[[str], None],
) -> MemberIdentity:
    """Returns once the member may start, which is immediately if it has intact data.

    `last_run` ended with its removal or with damage. `notify` receives each new reason for waiting. Raises
    DataDirError, OSError, PermanentFailure and Interrupted.
    """
    if config.force_new_cluster and (last_run is not None or not datadir.has_wal(config.wal_path)):
        # If it joined with the flag, its next start would split the cluster.
        damage = f" ({last_run.damage})" if last_run and last_run.damage else ""
        raise PermanentFailure(f"--force-new-cluster requires intact data{damage}; remove the flag to join a cluster")
    files = JoinFiles(config)
    identity = stored_identity(config)
    state: OldData | Candidate | None
    if identity is None:
        state = files.load_candidate()
    elif files.was_discarding(identity.member_id):
        log.warn("completing the interrupted move of this member's data", member_id=f"{identity.member_id:x}")
        files.discard(identity.member_id)
        state = None
    elif last_run is not None:
        state = OldData(identity, last_run.damage, last_run.had_served)
    elif datadir.has_wal(config.wal_path) or files.load_candidate() is not None:
        return identity
    else:
        state = OldData(identity, f"the WAL {config.wal_path} is missing", has_served=False)
    assert config.join is not None
    settings = Settings(
        config.name, tuple(map(str, config.initial_advertise_peer_urls)), config.join.peer_urls, files.load_peers()
    )
    steps = StepLog.open(config, log)
    try:
        member = WaitingMember(settings, state, files, lambda: secrets.randbelow((1 << 64) - 1) + 1, steps)
        with interruptible():
            identity = asyncio.run(_WaitingServer(config, member, log, notify).run(listeners))
    finally:
        steps.close()
    notify("")
    return identity


class _WaitingServer:
    def __init__(self, config: Config, member: WaitingMember, log: Logger, notify: Callable[[str], None]) -> None:
        self._config = config
        self._member = member
        self._log = log
        self._notify = notify
        self._context = tls.reloading_client_context(config.peer_tls, log)
        self._errors: list[BaseException] = []
        self._is_done = asyncio.Event()
        self._handlers = calls.Handlers(self._fail)
        self._logged_at: dict[str, float] = {}
        self._rejections = RejectionLog(log, "rejected connection while waiting", time.monotonic)

    def _fail(self, error: BaseException) -> None:
        self._errors.append(error)
        self._is_done.set()

    async def run(self, listeners: Sequence[Listener]) -> MemberIdentity:
        peers, clients, metrics = self._peer_server(), self._client_server(), Server(unary={}, streams={}, http1=self)
        servers = {ListenerKind.PEERS: peers, ListenerKind.METRICS: metrics}
        acceptors = []
        for fd in dict.fromkeys(listener.fd for listener in listeners):
            sharing = [listener for listener in listeners if listener.fd == fd]
            acceptors.append(self._accept(sharing, servers.get(sharing[0].serves, clients)))
        polling = asyncio.create_task(self._poll())
        try:
            await self._is_done.wait()
            if self._handlers.tasks:  # `cluster init` still waits for the other members' commits
                await asyncio.wait(self._handlers.tasks)
        finally:
            self._is_done.set()  # this ends the polling even if a call in progress discards the cancellation
            polling.cancel()
            for acceptor in acceptors:
                acceptor.close()
            await self._handlers.close()
            await asyncio.gather(*(server.shutdown(SHUTDOWN_S) for server in (peers, clients, metrics)))
            await asyncio.wait([polling])
        if self._errors:
            raise self._errors[0]
        assert self._member.identity is not None
        return self._member.identity

    def _accept(self, listeners: Sequence[Listener], server: Server) -> Acceptor:
        """Serves a copy of the socket, which keeps listening for the member's processes."""
        secure = None
        if any(listener.is_secure for listener in listeners):
            is_for_peers = listeners[0].serves is ListenerKind.PEERS
            settings = self._config.peer_tls if is_for_peers else self._config.client_tls
            assert settings is not None, "a secure listener without TLS settings"
            secure = Tls(tls.reloading_server_context(settings, self._log), server.protocol_factory, self._rejections)
        plain = None if all(listener.is_secure for listener in listeners) else server.protocol_factory
        return Acceptor(socket.socket(fileno=os.dup(listeners[0].fd)), self._log, plain=plain, tls=secure)

    async def _execute(self, steps: Steps[T]) -> T:
        responses: Any = None
        while True:
            try:
                pending = steps.send(responses)
            except StopIteration as stop:
                result: T = stop.value
                return result
            responses = await calls.send_all(pending, self._config.peer_tls, self._context)

    async def _poll(self) -> None:
        try:
            renew_certificates = tls.certificate_renewal(self._config, self._log)
            await self._execute(self._member.poll())
            while self._member.identity is None and not self._is_done.is_set():
                self._report(self._member.reason)
                await asyncio.sleep(POLL_INTERVAL_S)
                renew_certificates()
                await self._execute(self._member.poll())
            self._is_done.set()
        except Exception as error:
            self._fail(error)

    def _report(self, reason: str) -> None:
        now = time.monotonic()
        self._logged_at = {text: at for text, at in self._logged_at.items() if now < at + LOG_INTERVAL_S}
        if reason not in self._logged_at:
            self._logged_at[reason] = now
            self._log.warn("the member is waiting", reason=reason)
            self._notify(f"waiting: {reason}")

    # gRPC

    def _peer_server(self) -> Server:
        async def status(_request: JoinStatusRequest, _caller: str | None) -> JoinStatus:
            return self._member.status()

        async def agree(request: AgreeRequest, _caller: str | None) -> JoinStatus:
            return self._member.agree(request)

        async def commit(request: CommitRequest, _caller: str | None) -> JoinStatus:
            response = self._member.commit(request)
            self._is_done.set()
            return response

        unary = {
            waiting.JOIN_STATUS: self._handlers.unary(JoinStatusRequest, status),
            waiting.JOIN_AGREE: self._handlers.unary(AgreeRequest, agree),
            waiting.JOIN_COMMIT: self._handlers.unary(CommitRequest, commit),
            waiting.JOIN_REQUEST: self._reject_call,
        }
        streams = dict.fromkeys((MESSAGES, ENTRIES, FORWARD), self._reject_peer_stream)
        return Server(unary=unary, streams=streams, limits=LIMITS)

    def _client_server(self) -> Server:
        # A stream is rejected at its headers, so unary methods are served as streams too and no body is read.
        paths = [path for paths in methods.BY_SERVICE.values() for path in paths if path != methods.JOIN_INIT]
        unary = {methods.JOIN_INIT: self._handlers.unary(InitRequest, self._init)}
        streams = dict.fromkeys(paths, self._reject_stream)
        return Server(unary=unary, streams=streams, limits=LIMITS, http1=self, http2=self)

    async def _init(self, _request: InitRequest, caller: str | None) -> InitResponse:
        clients = self._config.client_tls
        if clients is not None and tls.requires_certificates(clients) and caller != "root":
            text = "kvorum: `cluster init` requires a client certificate with the common name root"
            raise ApiError(Status(Code.PERMISSION_DENIED, text))
        return await self._execute(self._member.init())

    @property
    def _text(self) -> str:
        return MEMBER_WAITING + self._member.reason

    def _reject_call(self, connection: Any, stream_id: int, _head: object, _message: bytes) -> None:
        connection.fail(stream_id, Code.UNAVAILABLE, self._text)

    def _reject_stream(self, stream: Any, _head: object) -> None:
        stream.end(Code.UNAVAILABLE, self._text)

    def _reject_peer_stream(self, stream: Any, head: Head) -> None:
        try:
            self._member.on_peer_connected(sender_cluster(head.metadata))
        except StreamRejected as rejection:
            stream.end(rejection.code, rejection.text)
        else:
            self._reject_stream(stream, head)

    # HTTP

    def handle(self, exchange: Exchange) -> None:
        request = Request(exchange)
        if request.path.startswith("/livez"):
            request.text(200, "ok\n")
        elif request.path == "/metrics":
            request.text(200, f"# HELP {_METRIC} {SERIES[_METRIC].help}\n# TYPE {_METRIC} gauge\n{_METRIC} 1\n")
        elif request.path == "/health":
            request.respond(503, (TEXT,), orjson.dumps({"health": "false", "reason": self._text}) + b"\n")
        else:
            request.text(503, self._text + "\n")
