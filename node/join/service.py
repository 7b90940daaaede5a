"""The raft process's shell for --join: the calls on its peer port, and the driver's `JoinHost`."""

import time
from collections.abc import Callable

from kvorum.base.net.urls import parse_url
from kvorum.base.telemetry.log import Logger
from kvorum.errors import ApiError, Code, Status
from kvorum.node.datadir import DataDirError
from kvorum.node.join import calls
from kvorum.node.join.files import JoinFiles
from kvorum.node.join.ports import WaitingPorts
from kvorum.node.join.steps import StepLog
from kvorum.node.join.trust import reloading_admission
from kvorum.node.join.waiting import JOIN_AGREE, JOIN_COMMIT, JOIN_REQUEST, JOIN_STATUS, JOIN_WITHDRAW, Call, KnownPeers
from kvorum.node.processes.child import ChildContext, ListenerKind
from kvorum.node.raft.driver import Driver
from kvorum.node.raft.host import JoinHost
from kvorum.node.raft.peers.identity import URL_MAX_BYTES, URLS_MAX
from kvorum.node.tls import reloading_client_context
from kvorum.pb.join_pb2 import AgreeRequest, CommitRequest, JoinRequest, JoinResponse, JoinStatus, JoinStatusRequest


class JoinService:
    def __init__(
        self, child: ChildContext, driver: Callable[[], Driver], logger: Logger, fail: Callable[[BaseException], None]
    ) -> None:
        config = child.config
        self._driver = driver
        self._files = JoinFiles(config)
        self._tls = config.peer_tls
        self._context = reloading_client_context(config.peer_tls, logger)
        self._handlers = handlers = calls.Handlers(fail)
        self._client_listeners = [listener for listener in child.listeners if listener.serves is not ListenerKind.PEERS]
        self._ports = WaitingPorts(config, lambda: driver().repair_status(), logger)
        steps = StepLog.open(config, logger)
        self.host = JoinHost(
            child.cluster_id,
            time.time,
            reloading_admission(config, logger),
            self._discard_obstacle,
            lambda urls: self._files.save_peers(KnownPeers(child.cluster_id, urls)),
            steps,
            self._files.save_membership,
            child.initial_urls,
            child.is_address_confirmed,
        )
        self.unary = {
            JOIN_STATUS: handlers.unary(JoinStatusRequest, self._status),
            JOIN_REQUEST: handlers.unary(JoinRequest, self._request),
            # The status shows a repeated `cluster init` that this member runs.
            JOIN_AGREE: handlers.unary(AgreeRequest, self._status),
            JOIN_COMMIT: handlers.unary(CommitRequest, self._status),
            JOIN_WITHDRAW: handlers.unary(JoinStatusRequest, self._status),
        }

    def reject_clients(self) -> None:
        """A witness has no front, so this process responds to its clients and health probes."""
        self._ports.open(self._client_listeners, {}, None)

    def _discard_obstacle(self) -> str:
        try:
            return self._files.discard_obstacle()
        except (OSError, DataDirError) as error:
            return f"cannot check the data directory: {error}"

    async def _status(self, _request: object, _caller: str | None) -> JoinStatus:
        return self._driver().join_status()

    async def _request(self, request: JoinRequest, _caller: str | None) -> JoinResponse:
        _check_request(request)
        reached_urls: list[str] = []
        if self._driver().is_leader:
            queries = [Call(url, JOIN_STATUS, JoinStatusRequest()) for url in request.peer_urls]
            statuses = await calls.send_all(queries, self._tls, self._context)
            reached_urls = [
                query.url
                for query, status in zip(queries, statuses, strict=True)
                if isinstance(status, JoinStatus) and (status.id, status.instance) == (request.id, request.instance)
            ]
        return self._driver().on_join_request(request, reached_urls)

    async def close(self) -> None:
        await self._ports.close()
        await self._handlers.close()
        self.host.steps.close()


def _check_request(request: JoinRequest) -> None:
    """Its ID and URLs are written to the log. Raises ApiError."""
    try:
        if not request.id or not 0 < len(request.peer_urls) <= URLS_MAX:
            raise ValueError(f"it needs an ID and 1 to {URLS_MAX} peer URLs")
        if any(len(url) > URL_MAX_BYTES or str(parse_url(url)) != url for url in request.peer_urls):
            raise ValueError("a peer URL is too long or not in canonical form")
    except ValueError as error:
        raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: invalid request to join: {error}")) from None
