"""A member's HTTP endpoints: /health, /livez, /readyz, /version, /metrics and /debug/vars (HT1-HT24).

`ClientHttp` serves client listeners, adding access rules and the JSON gateway. `MetricsHttp` serves metrics listeners.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import orjson

from kvorum import API_VERSION
from kvorum.base.net.http_paths import redirect
from kvorum.base.protocol import epochs
from kvorum.base.runtime.lazy_imports import LOAD_ERRORS
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.wire.exchange import JSON, TEXT, Exchange, Request
from kvorum.errors import Status
from kvorum.node.flags.command_line import redact_argv
from kvorum.node.front.console.routes import Console
from kvorum.node.front.http.health_checks import LIVEZ, READYZ, Check, HealthChecks, Outcome
from kvorum.node.front.http.interfaces import MemberView, States
from kvorum.node.front.http.scrapes import MayListKeyspaces, ScrapeQueue, allow_all
from kvorum.node.links.frames import Process
from kvorum.node.links.stats import MetricValues
from kvorum.server.console.files import ROOT as CONSOLE_ROOT
from kvorum.server.console.files import redirect_browser
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.gateway import BETA_PREFIX, PREFIX, JsonGateway

GATEWAY_ROOT: Final = PREFIX.rstrip("/")
"""Redirected to the same path with a trailing slash."""

HEALTHY: Final = b'{"health":"true","reason":""}'


class HttpRoutes:
    def __init__(
        self,
        member: MemberView,
        checks: HealthChecks,
        run_in_thread: RunInThread,
        may_list_keyspaces: MayListKeyspaces = allow_all,
        tls_files: Sequence[tuple[str, str]] = (),
    ) -> None:
        self._member = member
        self._checks = checks
        self._run_in_thread = run_in_thread
        self._scrapes = ScrapeQueue(member, self._last_check_metrics, run_in_thread, tls_files)
        self.health_success = 0
        self.health_failures = 0
        self._counts: dict[tuple[str, str, str], int] = {}  # (name, status, type)
        self._last_results: dict[tuple[str, str], int] = {}  # (name, type) -> 1 when it passed
        self._health_routes: dict[str, Callable[[Request], None]] = {
            "/health": self._serve_health,
            "/metrics": partial(self._scrapes.add, may_list_keyspaces=may_list_keyspaces),
            "/livez": lambda request: self._serve_checks(request, "livez", LIVEZ),
            "/readyz": lambda request: self._serve_checks(request, "readyz", READYZ),
        }
        for kind, listed in (("livez", LIVEZ), ("readyz", READYZ)):
            for check in listed:
                serve = partial(self._serve_checks, kind=kind, checks=(check,), excludable=False)
                self._health_routes[f"/{kind}/{check}"] = serve
        self._routes = {**self._health_routes, "/version": self._serve_version, "/debug/vars": self._serve_debug_vars}

    def metrics(self) -> MetricValues:
        return {
            "etcd_server_health_success": self.health_success,
            "etcd_server_health_failures": self.health_failures,
            "etcd_server_healthchecks_total": [[list(labels), count] for labels, count in self._counts.items()],
        }

    def _last_check_metrics(self) -> MetricValues:
        return {"etcd_server_healthcheck": [[list(labels), passed] for labels, passed in self._last_results.items()]}

    def serve(self, request: Request, *, metrics_listener: bool = False) -> None:
        """Serves a request. A metrics listener has only health and metrics (HT23)."""
        handler = (self._health_routes if metrics_listener else self._routes).get(request.path)
        if handler is None:
            request.not_found()
        elif metrics_listener and request.path == "/metrics" and request.exchange.peer.certificate is None:
            self._scrapes.add(request)  # only the network protects such a listener
        else:
            handler(request)

    def _serve_health(self, request: Request) -> None:
        if not request.require_method("GET"):
            return

        def on_done(reason: Outcome) -> None:
            if request.query.get(epochs.QUERY) == ["true"]:
                self._member.read_epoch(partial(respond, reason))
            else:
                respond(reason, None)

        def respond(reason: Outcome, epoch: epochs.Epoch | Status | None) -> None:
            headers = [TEXT]
            if isinstance(epoch, Status):  # A healthy response without the header would pass for the only copy's.
                reason = reason or epoch.message
            elif epoch is not None:
                headers.append((epochs.HEADER.encode(), str(epoch).encode()))
            if reason is None:
                self.health_success += 1
                request.respond(200, tuple(headers), HEALTHY)
            else:
                self.health_failures += 1
                body = orjson.dumps({"health": "false", "reason": reason}, option=orjson.OPT_APPEND_NEWLINE)
                request.respond(503, tuple(headers), body)

        self._checks.check_health(
            excluded_alarms=request.query.get("exclude", ()),
            serializable=request.query.get("serializable", [""])[0] == "true",
            on_done=on_done,
        )

    def _serve_checks(self, request: Request, kind: str, checks: Sequence[Check], *, excludable: bool = True) -> None:
        if not request.require_method("GET"):
            return
        excluded = request.query.get("exclude", ()) if excludable else ()

        def on_done(outcomes: dict[Check, Outcome]) -> None:
            lines = []
            for check, failure in outcomes.items():
                lines.append(f"[+]{check} ok\n" if failure is None else f"[-]{check} failed: {failure}\n")
                self._count_check(kind, check, failure)
            if any(failure is not None for failure in outcomes.values()):
                request.text(503, "".join(lines))
            else:
                request.text(200, ("".join(lines) if "verbose" in request.query else "") + "ok\n")

        self._checks.run([check for check in checks if check not in excluded], on_done)

    def _count_check(self, kind: str, check: Check, failure: Outcome) -> None:
        passed = failure is None
        labels = (check.value, "success" if passed else "error", kind)
        self._counts[labels] = self._counts.get(labels, 0) + 1
        self._last_results[check.value, kind] = int(passed)

    def _serve_version(self, request: Request) -> None:
        if request.require_method("GET"):
            cluster = self._member.cluster_version()
            versions = {
                "etcdserver": API_VERSION,
                "etcdcluster": cluster or "not_decided",
                "storage": cluster or "unknown",
            }
            request.respond(200, (JSON,), orjson.dumps(versions))

    def _serve_debug_vars(self, request: Request) -> None:
        if not request.require_method("GET"):
            return

        member = self._member

        def on_states(states: States) -> None:
            def work() -> bytes | str:
                try:
                    # imports the Prometheus library; see `exporter`
                    from kvorum.node.front.http.process_metrics import process_metrics_of

                    return debug_vars(
                        member.member_id, member.command_line(), process_metrics_of(member.pids()), states
                    )
                except LOAD_ERRORS as error:
                    return f"cannot read the process state: {error}\n"

            self._run_in_thread(work, on_done)

        def on_done(page: bytes | str) -> None:
            if isinstance(page, str):
                request.text(503, page)
            else:
                request.respond(200, ((b"Content-Type", b"application/json; charset=utf-8"),), page)

        member.gather_states(on_states)


def debug_vars(member_id: int, command_line: Sequence[str], metrics: MetricValues, states: States) -> bytes:
    values = {
        "cmdline": redact_argv(command_line),
        "file_descriptor_limit": metrics.get("os_fd_limit", 0),
        "memstats": {
            "Alloc": metrics.get("process_resident_memory_bytes", 0),
            "Sys": metrics.get("process_virtual_memory_bytes", 0),
        },
        "raft.status": raft_status(member_id, states),
    }
    # one line per variable, as expvar writes it
    lines = [b"%s: %s" % (orjson.dumps(name), orjson.dumps(value)) for name, value in values.items()]
    return b"{\n" + b",\n".join(lines) + b"\n}\n"


def raft_status(member_id: int, states: States) -> dict[str, Any]:
    """The variable raft.status, from the states of the raft and the apply process; empty without the first."""
    raft = states.get(Process.RAFT)
    if raft is None:
        return {}
    leader = raft["leader"]
    return {
        "id": f"{member_id:x}",
        "term": raft["term"],
        "commit": raft["committed"],
        "lead": f"{leader:x}",
        "raftState": "StateLeader" if leader == member_id else "StateFollower" if leader else "StateCandidate",
        "applied": states.get(Process.APPLY, {}).get("applied", 0),
    }


@dataclass(eq=False)
class ClientHttp:
    """The HTTP router of a client listener. --enable-grpc-gateway=false disables /v3 (J20) and so the console."""

    access: HttpAccess
    routes: HttpRoutes
    gateway: JsonGateway | None
    console: Console | None = None
    v2: Callable[[Request], None] | None = None
    profiles: Callable[[Request], None] | None = None

    def __post_init__(self) -> None:
        self._subtrees = [
            root for root, served in ((GATEWAY_ROOT, self.gateway), (CONSOLE_ROOT, self.console)) if served is not None
        ]

    def handle(self, exchange: Exchange) -> None:
        request = self.access.admit(exchange)
        if request is not None and self.v2 is not None and request.path.startswith("/v2/"):
            self.v2(request)
            return
        if request is None or redirect_if_unclean(request, self._subtrees):
            return
        if self.gateway is not None and request.path.startswith((PREFIX, BETA_PREFIX)):
            self.gateway.handle(request)
        elif self.console is not None and request.path.startswith(f"{CONSOLE_ROOT}/"):
            self.console.serve(request)
        elif self.profiles is not None and f"{request.path}/".startswith("/debug/pprof/"):
            self.profiles(request)
        elif self.console is None or not redirect_browser(request):
            self.routes.serve(request)


class MetricsHttp:
    """The HTTP router for --listen-metrics-urls, without access rules or the JSON gateway (HT23)."""

    def __init__(self, routes: HttpRoutes) -> None:
        self._routes = routes

    def handle(self, exchange: Exchange) -> None:
        request = Request(exchange)
        if not redirect_if_unclean(request):
            self._routes.serve(request, metrics_listener=True)


def redirect_if_unclean(request: Request, subtrees: Collection[str] = ()) -> bool:
    reply = redirect(request.method, request.exchange.target, subtrees)
    if reply is not None:
        request.respond(*reply)
    return reply is not None
