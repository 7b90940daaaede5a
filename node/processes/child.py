"""The context and entry point of the supervisor's child processes."""

import os
import sys
import traceback
from dataclasses import dataclass, field
from enum import StrEnum
from importlib import import_module
from types import ModuleType
from typing import Final

from kvorum.base.net.urls import Url
from kvorum.base.runtime.collector import resume_collections, suspend_collections
from kvorum.base.runtime.lifeline import InheritedFd, Lifeline, tie_to_parent
from kvorum.base.runtime.socket_dir import SocketDir
from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.eligibility import Action, Verdict
from kvorum.node.links.shared_frames import FrameBuffers
from kvorum.node.links.shared_indexes import SharedIndexes

THREAD_SWITCH_S: Final = 0.0002
"""The GIL switch interval. The default of 5 ms would delay helper threads and the threads that wait for them."""


class Role(StrEnum):
    FRONT = "front"
    RAFT = "raft"
    APPLY = "apply"
    WATCH = "watch"


class ListenerKind(StrEnum):
    ALL = "grpc+http"
    GRPC = "grpc"
    HTTP = "http"
    METRICS = "metrics"
    """/metrics and the health checks, over HTTP."""
    PEERS = "peers"
    """Peer traffic, the only kind that raft serves instead of the fronts."""


@dataclass(frozen=True, slots=True)
class Listener:
    """A bound socket shared between processes. All but peer sockets are already listening.

    `fd` is its descriptor in this process.
    """

    url: Url
    serves: ListenerKind
    fd: int

    @property
    def is_secure(self) -> bool:
        return self.url.is_secure


@dataclass(frozen=True, slots=True)
class ChildContext:
    """The argument of each child process's `main(child)`.

    `index` numbers the fronts from 0. `run_dir` is the generation's socket directory and `incarnation` its 48-bit
    random ID. Fronts get the client `listeners`, and raft the peer listeners.

    `bootstrap_entry` is the bootstrap entry for a new WAL (internal.Founding, identical on all initial members), or
    empty for a member that joined. `initial_peers` are the peer URLs from the first start, used until the log supplies
    the membership.
    """

    role: Role
    index: int
    config: Config
    run_dir: str
    incarnation: int
    parent_pid: int
    member_id: int
    cluster_id: int
    listeners: tuple[Listener, ...]
    lifeline: Lifeline
    lock: InheritedFd
    bootstrap_entry: bytes = b""
    initial_peers: tuple[tuple[int, tuple[str, ...]], ...] = ()
    indexes: SharedIndexes = field(default_factory=SharedIndexes)  # the same for all processes of a generation
    buffers: FrameBuffers = field(default_factory=dict)  # likewise
    start_gate: list[int] = field(default_factory=list)
    """In raft and apply, the socket of `start_gate.py`, until the process has passed the gate."""
    verdict: Verdict = field(default=Verdict(Action.CREATE_WAL))
    """The supervisor's decision for this generation."""
    initial_urls: tuple[str, ...] = ()
    """The member's own peer URLs at its first start."""
    is_address_confirmed: bool = False
    """With --join: a registered peer URL reaches this member, although it advertises others."""

    def fds(self, run_dir: SocketDir | None) -> list[int]:
        fds = [self.lock.fd, self.lifeline.fileno(), *self.start_gate, *(listener.fd for listener in self.listeners)]
        return fds if run_dir is None else [*fds, *run_dir.inherited_fds]

    @property
    def title(self) -> str:
        return f"kvorum-{self.role}{self.index if self.role is Role.FRONT else ''}"


def load_code(name: str) -> ModuleType:
    """Imports a module, and excludes all objects so far from garbage collection."""
    suspend_collections()
    try:
        return import_module(name)
    finally:
        resume_collections()


def run_child(child: ChildContext, entry: str) -> None:
    """The child's entry point: ties it to the supervisor, imports `module:function` and calls it with `child`.

    An exception is reported to the supervisor and logged with its traceback, and the process exits with 1.
    """
    tie_to_parent(child.parent_pid, child.title)
    for fd in (child.lock.fd, child.lifeline.fileno(), *(listener.fd for listener in child.listeners)):
        os.set_inheritable(fd, False)  # programs that the child executes must not inherit it
    try:
        if child.config.enable_pprof and child.run_dir:
            from kvorum.server.profiling.agent import start_agent

            supervisor_pid = child.parent_pid if child.role is Role.WATCH else None
            start_agent(child.run_dir, child.title.removeprefix("kvorum-"), supervisor_pid)
        module_name, _, function_name = entry.partition(":")
        getattr(load_code(module_name), function_name)(child)
    except Exception as error:
        text = f"{type(error).__name__}: {error}"
        child.lifeline.report_failure(text)
        trace = traceback.format_exc()
        Logger.open(child.config.log).error("process failed", process=child.title, error=text, stacktrace=trace)
        sys.exit(1)
