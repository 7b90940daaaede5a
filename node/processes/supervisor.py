"""The supervisor: starts and monitors a member's processes, and stops or restarts them together.

The policy is in `generation.py`, and the mechanics are in `kvorum/base/runtime/children.py`.
"""

import os
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final, NamedTuple

from kvorum.base.cli.greeting import greet
from kvorum.base.runtime.children import Children
from kvorum.base.runtime.exit import StartFailed, failure_code
from kvorum.base.runtime.fd_limits import raise_fd_limit
from kvorum.base.runtime.fork import ForkedProcess
from kvorum.base.runtime.lifeline import ControlMessage, InheritedFd, Lifeline
from kvorum.base.runtime.liveness import POLL_S, AwakeClock
from kvorum.base.runtime.pinned_code import is_code_replaced
from kvorum.base.runtime.socket_dir import SocketDir
from kvorum.base.runtime.spawn import STOP_SIGNALS
from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.datadir import DataDirError, has_database, has_wal
from kvorum.node.disk_state import describe_loss, evaluate, remove_fences
from kvorum.node.eligibility import NO_FINDING, REASONS, VOTING, Action, FenceCause, Finding, Verdict
from kvorum.node.flags.gates import INITIAL_CORRUPT_CHECK
from kvorum.node.identity import MEMBER_REMOVED, MemberIdentity, encode_bootstrap_entry
from kvorum.node.links.shared_frames import FrameBuffers, create_frame_buffers
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.processes.child import ChildContext, Listener, ListenerKind, Role, load_code, run_child
from kvorum.node.processes.data_watch import DataWatch, wait_until_settled
from kvorum.node.processes.generation import Generation, GenerationState, RestartPolicy
from kvorum.node.processes.listeners import release
from kvorum.node.processes.rundir import make_run_dir, remove_run_dir
from kvorum.node.tls import certificate_renewal

ENTRY_POINTS: Final[Mapping[Role, str]] = {
    Role.APPLY: "kvorum.node.apply.main:main",
    Role.RAFT: "kvorum.node.raft.process:main",
    Role.WATCH: "kvorum.node.watch.process:main",
    Role.FRONT: "kvorum.node.front.process:main",
}
"""The entry point of each role, in start order: slowest first."""

SHARED_CODE: Final = "kvorum.node.processes.shared_code"
CHECK_ENTRY: Final = "kvorum.node.start.initial_check:main"
STOP_ORDER: Final = (Role.FRONT, Role.RAFT, Role.APPLY, Role.WATCH)
HEARTBEAT_TIMEOUT_S: Final = 10.0
STOP_TIMEOUT_S: Final = 10.0
INCARNATION_BYTES: Final = 6

CODE_REPLACED: Final = "kvorum's installation has changed since the member started; start the member again"


class ExitStatus(NamedTuple):
    signal: int | None
    code: int = 0
    error: str = ""
    had_served: bool = False
    must_rejoin: bool = False
    """The process does not exit, but locks its data directory again and decides on what it finds there."""
    finding: Finding = NO_FINDING


class Supervisor:
    """The supervisor of one member.

    `listeners` stay open across generations, so clients queue during a restart. `on_ready` is called when the first
    generation serves, `on_stopping` when shutdown begins. Only tests override `entries` and the limits.
    """

    def __init__(
        self,
        config: Config,
        identity: MemberIdentity,
        listeners: Sequence[Listener],
        lock_fd: int,
        log: Logger,
        *,
        on_ready: Callable[[], None],
        on_stopping: Callable[[], None],
        is_address_confirmed: bool = False,
        entries: Mapping[Role, str] = ENTRY_POINTS,
        heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S,
        stop_timeout_s: float = STOP_TIMEOUT_S,
    ) -> None:
        self._config = config
        self._identity = identity
        self._peer_listeners = tuple(listener for listener in listeners if listener.serves is ListenerKind.PEERS)
        self._client_listeners = tuple(listener for listener in listeners if listener.serves is not ListenerKind.PEERS)
        self._bootstrap_entry = encode_bootstrap_entry(identity)
        self._initial_peers = tuple(
            (member.id, member.peer_urls) for member in identity.members if member.id != identity.member_id
        )
        self._initial_urls = tuple(
            url for id_, _, urls in identity.members if id_ == identity.member_id for url in urls
        )
        self._is_address_confirmed = is_address_confirmed
        self._initial_finding = NO_FINDING
        self._verdict = Verdict(Action.RUN)  # for this generation
        self._data = DataWatch(config, identity, lock_fd, log, lambda: self._indexes.wal_end)
        self._lock = InheritedFd(lock_fd)
        self._log = log
        self._on_ready = on_ready
        self._on_stopping = on_stopping
        self._entries = entries
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._stop_timeout_s = stop_timeout_s
        self._indexes = SharedIndexes()  # of this generation
        self._buffers: FrameBuffers = {}
        self._start_gate: dict[Role, socket.socket] = {}  # kept open, so that neither side sees the other exit
        self._children: Children[str] = Children()
        self._signal: int | None = None
        self._has_served = False
        self._renew_certificates = certificate_renewal(config, log)
        self._awake_s = AwakeClock(time.monotonic)

    def run(self) -> ExitStatus:
        """Runs the member until it stops or fails permanently. Call it once, in the main thread.

        Raises OSError if no run directory can be created, and StartFailed if the initial corruption check fails.
        """
        raise_fd_limit()  # the fronts need one descriptor per connection
        with self._children.supervising(STOP_SIGNALS), closing(self._data):
            if INITIAL_CORRUPT_CHECK in self._config.feature_gates and not is_code_replaced():
                self._run_initial_corruption_check()
            try:
                status = self._run_while_data_unchanged()
            except DataDirError as error:
                status = ExitStatus(self._signal, failure_code(permanent=True), str(error), self._has_served)
        if status.must_rejoin:  # the process continues, so it must not lose a stop signal
            self._on_signals(self._children.late_signals)
            return status._replace(signal=self._signal)
        return status

    def _run_initial_corruption_check(self) -> None:
        """Runs the initial corruption check, unless there is no data or a new cluster is forced. Raises StartFailed."""
        config = self._config
        if config.force_new_cluster or not (has_wal(config.wal_path) and has_database(config.db_path)):
            return
        check = Generation([_child_name(Role.APPLY, 0)], self._awake_s(), self._heartbeat_timeout_s)
        try:
            self._start_child(Role.APPLY, 0, CHECK_ENTRY, None, 0)
            self._monitor(check, 0)
        finally:
            self._kill_all()
        self._initial_finding = check.finding
        if check.finding != NO_FINDING:  # with --join, a store that cannot be read is repaired
            return
        reason = check.reason
        if check.state is GenerationState.FAILED:
            reason = f"{self._identity.member_id:x} failed to fetch hash ({reason})"
        if reason:
            self._log.error("checkInitialHashKV failed", error=reason)
            raise StartFailed(reason)

    def _run_while_data_unchanged(self) -> ExitStatus:
        """A deleted directory can end the generations in many ways, and a stop signal may closely follow it."""
        try:
            status = self._run_generations() if self._signal is None else ExitStatus(self._signal)
        except OSError, DataDirError:
            if self._data.has_changed():
                return self._on_data_changed()
            raise
        return self._on_data_changed() if self._data.has_changed() else status

    def _on_data_changed(self) -> ExitStatus:
        """The member's processes have exited. Raises DataDirError if it must stop."""
        config = self._config
        self._log.error("the data directory has changed while the member ran", path=str(self._data.changed))
        wait_until_settled(config, self._wait_for_signal)
        if self._data.fence_if_lost() and config.join is None:
            raise DataDirError(describe_loss(config, self._identity.member_id, REASONS[FenceCause.REPLACED]))
        return self._rejoin()

    def _rejoin(self, finding: Finding = NO_FINDING) -> ExitStatus:
        return ExitStatus(self._signal, had_served=self._has_served, must_rejoin=True, finding=finding)

    def _check_eligibility(self, finding: Finding) -> ExitStatus | None:
        """Decides from the disk on the next generation; None if it may start. Raises DataDirError."""
        if self._data.has_changed() or (finding != NO_FINDING and self._config.force_new_cluster):
            return self._rejoin(finding)
        _, self._verdict = evaluate(self._config, finding)
        if self._verdict.action is Action.EXIT_REMOVED:
            self._log_removal("its data directory records the removal")
            return ExitStatus(self._signal)
        if self._verdict.action not in VOTING:
            return self._rejoin(finding)
        remove_fences(self._config, only_void=True)
        return None

    def _log_removal(self, reason: str) -> None:
        self._log.warn("server error", error=MEMBER_REMOVED, reason=reason)
        self._log.warn("data-dir used by this member must be removed", data_dir=self._config.data_dir)

    def _run_generations(self) -> ExitStatus:
        restarts = RestartPolicy()
        number = 0
        finding = self._initial_finding
        while True:
            if (status := self._check_eligibility(finding)) is not None:
                return status
            if is_code_replaced():  # also before the first generation, which may follow a long wait or a repair
                return ExitStatus(None, failure_code(permanent=False), CODE_REPLACED, self._has_served)
            number += 1
            run_dir = make_run_dir(self._config.data_dir)
            try:
                started_s = time.monotonic()
                generation = self._start(run_dir, self._awake_s())
                was_ready = self._monitor(generation, number)
                if self._data.changed:
                    return self._rejoin()
                if self._config.join is not None and self._signal is None:
                    if generation.state is GenerationState.FINISHED:
                        self._stop(generation, will_exit=False)
                        return self._rejoin()
                    if (finding := generation.finding) != NO_FINDING:
                        continue
                if generation.state is GenerationState.FINISHED:
                    self._log_removal(generation.reason)
                if self._signal is not None or generation.state is GenerationState.FINISHED:
                    self._stop(generation)
                    return ExitStatus(self._signal)
                uptime_s = time.monotonic() - started_s
            finally:
                self._kill_all()
                remove_run_dir(self._config.data_dir, run_dir)
            wait_s: float | None
            if generation.state is GenerationState.RESTARTING:
                wait_s = restarts.delay_after_request(uptime_s)
                self._log.info("restarting all member processes", reason=generation.reason, generation=number)
            else:
                wait_s = None if generation.is_fatal else restarts.delay_after_failure(was_ready, uptime_s)
                restart_message = "a member process failed; restarting all processes"
                self._log.error(
                    restart_message if wait_s is not None else "the member failed",
                    process=generation.failed_child,
                    reason=generation.reason,
                    generation=number,
                    was_ready=was_ready,
                )
            if wait_s is None:
                code = failure_code(permanent=generation.is_fatal)
                return ExitStatus(None, code, f"{generation.failed_child}: {generation.reason}", self._has_served)
            if self._wait_for_signal(wait_s):
                return ExitStatus(self._signal)

    def _start(self, run_dir: SocketDir, now_s: float) -> Generation:
        incarnation = int.from_bytes(os.urandom(INCARNATION_BYTES), "big")
        self._indexes = SharedIndexes()
        self._buffers = create_frame_buffers(self._config.front_workers)
        is_witness = self._verdict.action is Action.WITNESS
        if not is_witness:
            ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self._start_gate = {Role.APPLY: ends[0], Role.RAFT: ends[1]}
        slots = [
            (role, index)
            for role in ((Role.RAFT,) if is_witness else self._entries)
            for index in range(self._config.front_workers if role is Role.FRONT else 1)
        ]
        generation = Generation([_child_name(*slot) for slot in slots], now_s, self._heartbeat_timeout_s)
        for role, index in slots:
            try:
                self._start_child(role, index, self._entries[role], run_dir, incarnation)
            except OSError as error:  # temporarily out of processes or memory
                generation.fail(_child_name(role, index), f"cannot be started: {error}")
                break
        return generation

    def _start_child(self, role: Role, index: int, entry: str, run_dir: SocketDir | None, incarnation: int) -> None:
        """Starts and monitors a child. Without a run directory it has no links. Raises OSError."""
        with suppress(Exception):  # the child hits the same error and reports it
            load_code(SHARED_CODE)
            if role is Role.FRONT and self._config.front_workers > 1:
                load_code(entry.partition(":")[0])

        def create(lifeline_fd: int) -> ForkedProcess:
            child = ChildContext(
                role=role,
                index=index,
                config=self._config,
                run_dir=run_dir.address if run_dir is not None else "",
                incarnation=incarnation,
                parent_pid=os.getpid(),
                member_id=self._identity.member_id,
                cluster_id=self._identity.cluster_id,
                listeners=self._listeners_of(role),
                lifeline=Lifeline(lifeline_fd, self._heartbeat_timeout_s / 10),
                lock=self._lock,
                bootstrap_entry=self._bootstrap_entry,
                initial_peers=self._initial_peers,
                indexes=self._indexes,
                buffers=self._buffers,
                start_gate=[self._start_gate[role].fileno()] if role in self._start_gate else [],
                verdict=self._verdict,
                initial_urls=self._initial_urls,
                is_address_confirmed=self._is_address_confirmed,
            )
            return ForkedProcess(run_child, (child, entry), child.title, child.fds(run_dir))

        self._children.start(_child_name(role, index), create)

    def _listeners_of(self, role: Role) -> tuple[Listener, ...]:
        match role:
            case Role.FRONT:
                return self._client_listeners
            case Role.RAFT if self._verdict.action is Action.WITNESS:
                return self._peer_listeners + self._client_listeners
            case Role.RAFT:
                return self._peer_listeners
            case _:
                return ()

    def _monitor(self, generation: Generation, number: int) -> bool:
        """Monitors the generation until it fails or must stop; returns whether it became ready."""
        was_ready = False
        running = self._children.running
        while self._signal is None and generation.state in (GenerationState.STARTING, GenerationState.READY):
            due_s = generation.next_check_s()
            self._poll_once(generation, POLL_S if due_s is None else min(POLL_S, due_s - self._awake_s()))
            generation.check_heartbeats(
                self._awake_s(), lambda name: name in running and running[name].activity.is_busy()
            )
            if generation.state is GenerationState.READY and not was_ready:
                was_ready = True
                self._data.watch_store()
                self._report_ready(number)
            if self._data.poll(time.monotonic()):
                break
        return was_ready

    def _report_ready(self, number: int) -> None:
        self._log.info("all member processes are ready", generation=number)
        config = self._config
        self._log.info(
            "now serving peer/client/metrics",
            local_member_id=f"{self._identity.member_id:x}",
            initial_advertise_peer_urls=[str(url) for url in config.initial_advertise_peer_urls],
            listen_peer_urls=[str(url) for url in config.listen_peer_urls],
            advertise_client_urls=[str(url) for url in config.advertise_client_urls],
            listen_client_urls=[str(url) for url in config.listen_client_urls],
            listen_metrics_urls=[str(url) for url in config.listen_metrics_urls],
        )
        for listener in self._client_listeners:
            if listener.serves is ListenerKind.METRICS:
                self._log.info("serving metrics", address=str(listener.url))
                continue
            self._log.info("ready to serve client requests")
            msg = (
                "serving client traffic securely"
                if listener.is_secure
                else "serving client traffic insecurely; this is strongly discouraged!"
            )
            address = listener.url.socket_path if listener.url.is_unix else listener.url.host
            self._log.info(msg, traffic=str(listener.serves), address=address)
        if not self._has_served:
            self._has_served = True
            if config.force_new_cluster:  # the other members are removed now, so this log is the only one
                remove_fences(config)
            # a restart must not drop members added later
            self._config = replace(self._config, force_new_cluster=False)
            self._on_ready()
            for url in config.advertise_client_urls[:1] if config.prints_greeting else ():
                greet("member", str(url), has_console=config.enable_console and not config.listen_client_http_urls)

    def _poll_once(self, generation: Generation, timeout_s: float) -> None:
        events = self._children.poll(timeout_s)
        self._on_signals(events.signals)
        self._renew_certificates()
        for name, message, text in events.messages:
            generation.on_message(name, message, text, self._awake_s())
            if message is ControlMessage.LONG_BEGIN:
                self._log.info("long operation started", process=name, operation=text)
            elif message is ControlMessage.FAILED:
                self._log.warn("a member process reported a failure", process=name, error=text)
        for name in events.exited:
            generation.on_exit(name, self._children.reap(name))

    def _on_signals(self, numbers: bytes) -> None:
        for number in numbers:
            if number in STOP_SIGNALS and self._signal is None:
                self._signal = number
                self._log.info("received signal; shutting down", signal=signal.Signals(number).name)

    def _wait_for_signal(self, wait_s: float) -> bool:
        """Waits between generations; returns whether a stop was requested."""
        deadline_s = time.monotonic() + wait_s
        while self._signal is None and (remaining_s := deadline_s - time.monotonic()) > 0:
            self._on_signals(self._children.poll(remaining_s).signals)
        return self._signal is not None

    def _stop(self, generation: Generation, *, will_exit: bool = True) -> None:
        """Stop the roles one after the other; SIGKILL for those that are left after the limit.

        A generation that has just failed cannot drain: it is killed immediately.
        """
        config = self._config
        fields = {
            "name": config.name,
            "data_dir": config.data_dir,
            "advertise_peer_urls": [str(url) for url in config.initial_advertise_peer_urls],
            "advertise_client_urls": [str(url) for url in config.advertise_client_urls],
        }
        if will_exit:  # otherwise systemd would kill the member after its stop timeout
            self._on_stopping()
        release(self._client_listeners)
        self._log.info("closing etcd server", **fields)
        failed = generation.state is GenerationState.FAILED
        deadline_s = time.monotonic() + (0 if failed else self._stop_timeout_s)
        running = self._children.running
        for role in STOP_ORDER:
            stage = [name for name in running if name.startswith(role)]
            for name in stage:
                running[name].request_stop()
            while running.keys() & stage and (remaining_s := deadline_s - time.monotonic()) > 0:
                self._poll_once(generation, remaining_s)
        if running and not failed:
            self._log.warn("processes did not stop in time; killing them", processes=list(running))
        self._kill_all()
        self._log.info("closed etcd server", **fields)

    def _kill_all(self) -> None:
        self._children.kill_all()
        self._data.release_store()
        while self._start_gate:
            self._start_gate.popitem()[1].close()


def _child_name(role: Role, index: int) -> str:
    return f"front{index}" if role is Role.FRONT else str(role)
