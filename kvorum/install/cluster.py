"""The installer's calls to the cluster: it queries the peer ports, and holds the lock for a member's restart."""

import asyncio
import os
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.client import HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvorum import Client, EtcdError, LockLost, LockTimeout
from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.base.net import cluster_secret
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.base.net.urls import parse_url
from kvorum.client.blocking.locks import Lock
from kvorum.ctl.admin.survey import Survey, survey
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session, create_client
from kvorum.errors import Code
from kvorum.install import credentials, env_file, own_files, peer_secret, steps
from kvorum.install.interfaces import Peers
from kvorum.install.safety import Cause, Obstacle, advice, go_back_advice, stop_obstacle
from kvorum.node import tls
from kvorum.node.config import Config, PeerTls
from kvorum.node.identity import read_identity
from kvorum.node.join.calls import TIMEOUT_S, send_all
from kvorum.node.join.waiting import JOIN_STATUS, Call
from kvorum.node.remote.remote_cluster import REQUIRES_HEADER
from kvorum.node.remote.remote_http import connection_to
from kvorum.pb.join_pb2 import JoinStatus, JoinStatusRequest
from kvorum.server.status.summary import Cluster

LOCK_NAME: Final = "/kvorum/restart-lock"
"""Installers of different releases must agree on it."""
LOCK_TTL_S: Final = 30
LOCK_WAIT_S: Final = 1800
SETTLE_S: Final = 20.0
"""The time for which an obstacle may be the effect of another member's restart."""
HEALTH_WAIT_S: Final = 600.0
POLL_S: Final = 0.5
SYNC_S: Final = 1.0
"""The lock's client follows the member list, because the members before this one may move to other ports."""


@contextmanager
def _temporary_credentials(config: Config) -> Iterator[str]:
    """Yields a directory with certificates for both ports, or "" without a cluster secret. The installed certificates
    may be missing, expired or revoked."""
    if not (config.join and config.join.secret_file):
        yield ""
        return
    try:
        secret = ClusterSecret.parse(Path(config.join.secret_file).read_bytes())
        root = cluster_secret.issue(secret.client_cas, "root", (), time.time(), 86400)
    except (BadSecret, OSError) as error:
        raise CommandFailed(f"cannot use the cluster secret {config.join.secret_file}: {error}") from None
    files = cluster_secret.member_files(secret.encode().encode(), ["localhost"], time.time(), 86400)
    files |= {"ca.pem": files["client-ca.pem"], "root.pem": root.certificate_pem, "root.key": root.key_pem}
    with TemporaryDirectory(prefix="kvorum-install-") as directory:
        for name, text in files.items():
            Path(directory, name).write_text(text)
        yield directory


def _installed_variables() -> dict[str, str]:
    """Returns kvorumctl's settings for a member with the operator's own PKI."""
    path = Path(own_files.ROOT_ENV)
    lines = path.read_text().splitlines(keepends=True) if Path(own_files.SOURCES).exists() and path.exists() else []
    return env_file.read("".join(line.removeprefix("export ") for line in lines))


def _peer_tls(config: Config, directory: str) -> PeerTls:
    """Returns the member's files for the peer port, with the temporary credentials in `directory` if there are any."""
    if not directory:
        return config.peer_tls
    pair = f"{directory}/peer.pem"
    ca = f"{directory}/peer-ca.pem"
    return replace(config.peer_tls, client_cert_file=pair, client_key_file=pair, trusted_ca_file=ca)


def _listed_peers(config: Config) -> Sequence[str]:
    return config.join.peer_urls if config.join else [str(url) for _, urls in config.initial_cluster for url in urls]


def _features_in_use(url: str, context: ssl.SSLContext, files: PeerTls) -> list[str]:
    """Queries a member that has data. Raises OSError, ValueError and HTTPException."""
    connection = connection_to(parse_url(url), context, TIMEOUT_S, files.local_host)
    with connection.deadline(TIMEOUT_S):
        headers, _ = connection.get("/members")
    return headers.get(REQUIRES_HEADER, "").split()


def query_peers(config: Config) -> Peers:
    """Queries the peer ports of this member and of those that its settings list."""
    own = [*map(str, config.initial_advertise_peer_urls)]
    urls = list(dict.fromkeys([*own, *_listed_peers(config)]))
    try:
        with _temporary_credentials(config) as directory, peer_secret.temporary_files(config) as with_files:
            files = _peer_tls(with_files, directory)
            grpc = tls.client_context(files)
            http = tls.client_context(files)
    except (OSError, CommandFailed) as error:  # With --peer-auto-tls, the files exist only after the first start.
        return Peers(errors=[str(error)])
    responses = asyncio.run(send_all([Call(url, JOIN_STATUS, JoinStatusRequest()) for url in urls], files, grpc))
    http.set_alpn_protocols(["http/1.1"])
    in_use = None
    errors = []
    for url, response in zip(urls, responses, strict=True):
        if isinstance(response, JoinStatus) and not response.members:
            continue
        try:
            in_use = frozenset(_features_in_use(url, http, files)).union(in_use or ())
        except (OSError, ValueError, HTTPException) as error:
            if url not in own and not isinstance(error, ConnectionRefusedError):
                errors.append(f"{url}: {response if isinstance(response, str) else error}")
    return _summarize(responses, errors, in_use)


def _summarize(responses: Sequence[object], errors: Sequence[str], in_use: frozenset[str] | None) -> Peers:
    statuses = [response for response in responses if isinstance(response, JoinStatus)]
    has_data = in_use is not None or any(status.cluster_id for status in statuses)
    return Peers(has_data, any(status.leader for status in statuses), errors, in_use)


class RestartLock:
    """Lets one member stop at a time. Without it, two members could pass `--can-stop` together, and both stop."""

    def __init__(self, step: steps.Lock, stack: ExitStack, report: Callable[[str], None]) -> None:
        """Closing `stack` releases the lock."""
        self._step = step
        self._stack = stack
        self._report = report
        self._lock: Lock | None = None
        self._voter_urls: list[str] = []
        """As of the last check."""
        self._use(step.config)

    def _use(self, config: Config) -> None:
        """Makes later calls with the credentials and endpoints of these settings, and with the known members' URLs."""
        directory = self._stack.enter_context(_temporary_credentials(config))
        flags = credentials.connection_flags(directory, config)
        flags["endpoints"] = ",".join(dict.fromkeys([*flags["endpoints"].split(","), *self._voter_urls]))
        if directory:
            environ = {f"KVORUMCTL_{name.upper()}": value for name, value in flags.items()}
        else:
            environ = {**_installed_variables(), **os.environ, "KVORUMCTL_ENDPOINTS": flags["endpoints"]}
        self._config = config
        self._session = Session(parse_command_line(ROOT, ["cluster", "status"]), environ=environ)

    def _survey(self) -> tuple[Survey, str]:
        """Returns the cluster's state, and this member's ID, which a repair changes."""
        identity = read_identity(self._config.data_dir)
        return asyncio.run(survey(self._session)), f"{identity.member_id:x}" if identity else ""

    def _failure(self, reason: str, hint: str = "See `kvorumctl cluster status`, and try again.") -> CommandFailed:
        return CommandFailed(f"cannot be sure that this member may stop: {reason}", hint=hint)

    def _lasting_obstacle(self, *, needs_quorum: bool) -> Obstacle | None:
        deadline = time.monotonic() + SETTLE_S
        while True:
            found, member_id = self._survey()
            voters = [member for member in found.members if member.id and not member.is_learner]
            self._voter_urls = [member.endpoint for member in voters if member.endpoint]
            error = found.membership_error
            obstacle = stop_obstacle(found.members, error, member_id, time.time(), needs_quorum=needs_quorum)
            if obstacle is None or not obstacle.is_temporary or time.monotonic() > deadline:
                return obstacle
            time.sleep(POLL_S)

    def check(self) -> None:
        """Raises CommandFailed unless the member may stop."""
        self._raise_for(self._lasting_obstacle(needs_quorum=True))

    def _raise_for(self, obstacle: Obstacle | None) -> None:
        if obstacle is None:
            return
        if not (obstacle.cause is Cause.NO_LOCK and self._step.is_optional):
            raise self._failure(obstacle.reason, advice(obstacle.cause, self._step.good_release))
        self._report(f"warning: --force goes ahead without the lock: {obstacle.reason}")

    def acquire(self) -> None:
        """Waits for the lock, and then checks that the member may stop. Raises CommandFailed."""
        obstacle = self._lasting_obstacle(needs_quorum=False)  # The lock's holder may be restarting.
        if obstacle is None:
            self._wait_for_lock()
        elif obstacle.cause is not Cause.NO_LOCK:
            self._raise_for(obstacle)
        self.check()

    def _wait_for_lock(self) -> None:
        kwargs = {**self._session.cluster_client_kwargs, "endpoints": self._voter_urls, "auto_sync": SYNC_S}
        client = self._stack.enter_context(create_client(Client, kwargs))
        lock = client.lock(LOCK_NAME, ttl=LOCK_TTL_S, label=self._config.name)
        for attempts_left in reversed(range(3)):
            try:
                if holder := client.lock_info(LOCK_NAME).holder:
                    self._report(f"waiting for {holder.label!r}, which holds the lock")
                lock.acquire(wait=LOCK_WAIT_S)
                break
            except EtcdError as error:  # The holder's restart can fail a call in flight.
                is_temporary = isinstance(error, LockLost) or error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
                if isinstance(error, LockTimeout) or not (is_temporary and attempts_left):
                    raise self._failure(f"cannot take the lock {LOCK_NAME}: {error.message}") from None
        self._lock = lock
        self._stack.callback(self._release, lock)

    def _release(self, lock: Lock) -> None:
        try:
            lock.release()
        except EtcdError as error:
            self._report(f"warning: the lock was lost or has to expire: {error.message}")

    def check_held(self) -> None:
        is_held = self._lock.locked if self._lock else self._step.is_optional
        if not is_held:
            raise self._failure("the lock has expired")

    def await_health(self) -> None:
        """Keeps the next member waiting until this one is healthy, which may be at another address."""
        if self._lock is None:
            return
        self._use(self._step.next_config or self._config)
        deadline = time.monotonic() + HEALTH_WAIT_S
        while time.monotonic() < deadline:
            found, member_id = self._survey()
            members = Cluster(found.members, time.time(), found.membership_error).summary()["members"]
            if any(member["id"] == member_id and member["healthy"] for member in members):
                return
            time.sleep(POLL_S)
        hint = f"See `kvorumctl cluster status`. {go_back_advice(self._step.good_release)}".rstrip()
        raise CommandFailed("the member runs, but has not become healthy", hint=hint)
