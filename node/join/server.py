"""The shell of a waiting member. It runs in the main process, before the supervisor starts the member's processes.

The peer port serves the calls of --join. The client port serves only `cluster init`, with or without a snapshot.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from kvorum.base.protocol import methods
from kvorum.base.runtime.exit import PermanentFailure
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.server import Server
from kvorum.errors import ApiError, Code, Status
from kvorum.node import datadir, tls
from kvorum.node.cluster_settings import quota_flag
from kvorum.node.config import Config
from kvorum.node.disk_state import DirectoryChanged, describe_missing_identity, evaluate
from kvorum.node.eligibility import NO_FINDING, VOTING, Action
from kvorum.node.identity import MemberIdentity
from kvorum.node.join import calls, etcd_copy, restoring, waiting
from kvorum.node.join.files import JoinFiles
from kvorum.node.join.ports import LIMITS, WaitingPorts
from kvorum.node.join.staging import Staging
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import (
    POLL_INTERVAL_S,
    Settings,
    Steps,
    WaitingMember,
)
from kvorum.node.processes.child import Listener
from kvorum.node.processes.supervisor import ExitStatus
from kvorum.node.raft.peers.identity import StreamRejected, receiver_id, sender_cluster
from kvorum.node.raft.peers.peer import ENTRIES, FORWARD, MESSAGES
from kvorum.node.start.interrupt import interruptible
from kvorum.pb.join_pb2 import (
    AgreeRequest,
    CommitRequest,
    InitRequest,
    InitResponse,
    JoinStatus,
    JoinStatusRequest,
    RestoreRequest,
    RestoreResponse,
    UploadRequest,
)

LOG_INTERVAL_S: Final = 60.0
"""A reason for waiting is logged when it is new, and again at this interval."""

PART_BYTES: Final = 1 << 20
SEND_S: Final = 1.0
"""One request makes a member send its copy of etcd for about this long."""


def wait_for_identity(
    config: Config,
    listeners: Sequence[Listener],
    last_run: ExitStatus | None,
    log: Logger,
    notify: Callable[[str], None],
) -> MemberIdentity:
    """Returns once the member may start, which is immediately if it has intact data.

    `last_run` is the supervisor's last result in this process. `notify` receives each new reason for waiting. Raises
    DirectoryChanged, DataDirError, OSError, PermanentFailure and Interrupted.
    """
    finding = last_run.finding if last_run else NO_FINDING
    if config.force_new_cluster and (last_run is not None or not datadir.has_wal(config.wal_path)):
        # If it joined with the flag, its next start would split the cluster.
        damage = f" ({finding.text})" if finding.text else ""
        raise PermanentFailure(f"--force-new-cluster requires intact data{damage}; remove the flag to join a cluster")
    files = JoinFiles(config)
    files.remember_state()
    disk, verdict = evaluate(config, finding)
    identity = disk.identity
    state: waiting.State | None
    if verdict.action is Action.AWAIT_OPERATOR:
        state = waiting.UnknownData(describe_missing_identity(config))
    elif identity is None:
        state = files.load_candidate()
    elif verdict.action in VOTING:
        return identity
    elif verdict.action is Action.FINISH_DISCARD:
        log.warn("completing the interrupted move of this member's data", member_id=f"{identity.member_id:x}")
        files.discard(identity.member_id)
        state = None
    else:
        state = waiting.state_for(identity, verdict, has_served=last_run is not None and last_run.had_served)
    assert config.join is not None
    own_urls = tuple(map(str, config.initial_advertise_peer_urls))
    settings = Settings(
        config.name,
        own_urls,
        config.join.peer_urls,
        files.load_peers(),
        files.has_new_cluster_defaults(),
        quota_flag(config),
        partial(etcd_copy.read_summary, config.data_dir) if etcd_copy.exists(config.data_dir) else None,
        config.enable_auth,
    )
    steps = StepLog.open(config, log)
    try:
        member = WaitingMember(settings, state, files, lambda: secrets.randbelow((1 << 64) - 1) + 1, steps)
        with interruptible():
            identity = asyncio.run(_WaitingServer(config, member, files, log, notify).run(listeners))
    finally:
        steps.close()
        notify("")
    return identity


class _WaitingServer:
    def __init__(
        self, config: Config, member: WaitingMember, files: JoinFiles, log: Logger, notify: Callable[[str], None]
    ) -> None:
        self._config = config
        self._member = member
        self._files = files
        self._log = log
        self._notify = notify
        self._context = tls.reloading_client_context(config.peer_tls, log)
        self._errors: list[BaseException] = []
        self._is_done = asyncio.Event()
        self._handlers = calls.Handlers(self._fail)
        self._logged_at: dict[str, float] = {}
        self._staging = Staging(config, log)
        self._ports = WaitingPorts(config, lambda: member.reason, log)

    def _fail(self, error: BaseException) -> None:
        self._errors.append(error)
        self._is_done.set()

    async def run(self, listeners: Sequence[Listener]) -> MemberIdentity:
        unary = {
            methods.JOIN_INIT: self._handlers.unary(InitRequest, self._init),
            methods.JOIN_RESTORE: self._handlers.unary(RestoreRequest, self._restore),
            methods.JOIN_UPLOAD: self._handlers.unary(UploadRequest, self._upload, LIMITS.message_bytes),
        }
        self._ports.open(listeners, unary, self._peer_server())
        polling = asyncio.create_task(self._poll())
        try:
            await self._is_done.wait()
            if self._handlers.tasks:  # `cluster init` still waits for the other members' commits
                await asyncio.wait(self._handlers.tasks)
        finally:
            self._is_done.set()  # this ends the polling even if a call in progress discards the cancellation
            polling.cancel()
            self._ports.stop_accepting()
            await self._handlers.close()
            await self._ports.close()
            await self._staging.close()
            await asyncio.wait([polling])
        if self._errors:
            raise self._errors[0]
        assert self._member.identity is not None
        return self._member.identity

    def _check_directory(self) -> None:
        """Before a call: a member whose volume has just been mounted must not claim that it has no data."""
        try:
            self._files.check_unchanged()
        except DirectoryChanged as error:
            self._fail(error)
            raise ApiError(Status(Code.UNAVAILABLE, "kvorum: the member's data directory has changed")) from None

    async def _execute[T](self, steps: Steps[T]) -> T:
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
                self._files.check_unchanged()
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
            self._check_directory()
            return self._member.status()

        async def agree(request: AgreeRequest, _caller: str | None) -> JoinStatus:
            return await self._with_staging(self._member.agree(request))

        async def upload(request: UploadRequest, _caller: str | None) -> JoinStatus:
            await self._staging.follow(self._member.agreed_to(request.cluster_id))
            self._staging.write(request)
            return await self._with_staging(self._member.status())

        async def commit(request: CommitRequest, _caller: str | None) -> JoinStatus:
            response = self._member.commit(request)
            self._is_done.set()
            return response

        async def withdraw(_request: JoinStatusRequest, _caller: str | None) -> JoinStatus:
            self._check_directory()
            return self._member.withdraw()

        unary = {
            waiting.JOIN_STATUS: self._handlers.unary(JoinStatusRequest, status),
            waiting.JOIN_AGREE: self._handlers.unary(AgreeRequest, agree),
            waiting.JOIN_COMMIT: self._handlers.unary(CommitRequest, commit),
            waiting.JOIN_UPLOAD: self._handlers.unary(UploadRequest, upload, LIMITS.message_bytes),
            waiting.JOIN_SEND: self._handlers.unary(UploadRequest, self._send_etcd_copy),
            waiting.JOIN_WITHDRAW: self._handlers.unary(JoinStatusRequest, withdraw),
            waiting.JOIN_REQUEST: self._ports.reject_call,
        }
        streams = dict.fromkeys((MESSAGES, ENTRIES, FORWARD), self._reject_peer_stream)
        return Server(unary=unary, streams=streams, limits=LIMITS)

    async def _with_staging(self, status: JoinStatus) -> JoinStatus:
        """Adds the progress of the restore to which the member has agreed, and begins or resumes that."""
        await self._staging.follow(self._member.agreed_to(status.agreed_cluster_id))
        status.staging.CopyFrom(self._staging.status())
        return status

    async def _send_etcd_copy(self, request: UploadRequest, _caller: str | None) -> JoinStatus:
        """Sends the next parts of this member's copy to all members."""
        deadline = time.monotonic() + SEND_S
        first_offset = request.offset
        while time.monotonic() < deadline:
            try:
                request.data = etcd_copy.read_part(self._config.data_dir, request.offset, PART_BYTES)
            except OSError as error:
                raise waiting.rejection(f"cannot read the copy of etcd: {error}") from None
            if not request.data and request.offset == first_offset:
                raise waiting.rejection("the copy of etcd is truncated")
            if not request.data:
                break
            await self._execute(restoring.upload(self._member, request))
            request.offset += len(request.data)
        return self._member.status()

    async def _init(self, _request: InitRequest, caller: str | None) -> InitResponse:
        if self._requires_certificates() and caller != "root":
            text = "kvorum: `cluster init` requires a client certificate with the common name root"
            raise ApiError(Status(Code.PERMISSION_DENIED, text))
        self._check_directory()
        return await self._execute(self._member.init())

    async def _restore(self, request: RestoreRequest, caller: str | None) -> RestoreResponse:
        if not request.from_etcd:  # etcd's operator need not have root's certificate, and supplies or receives no data.
            self._authorize_restore(caller)
        self._check_directory()
        return await self._execute(restoring.restore(self._member, request))

    async def _upload(self, request: UploadRequest, caller: str | None) -> RestoreResponse:
        self._authorize_restore(caller)
        self._check_directory()
        return await self._execute(restoring.upload(self._member, request))

    def _authorize_restore(self, caller: str | None) -> None:
        assert self._config.join is not None
        if self._requires_certificates():
            restoring.authorize(caller, self._config.join.restore_allowed_cn)

    def _requires_certificates(self) -> bool:
        return self._config.client_tls is not None and tls.requires_certificates(self._config.client_tls)

    def _reject_peer_stream(self, stream: Any, head: Head) -> None:
        try:
            self._member.on_peer_connected(sender_cluster(head.metadata), receiver_id(head.metadata))
        except StreamRejected as rejection:
            stream.end(rejection.code, rejection.text)
        else:
            self._ports.reject_stream(stream, head)
