"""A member's CPU profiles (HT18): its processes, and the check for the root role. Imported only with --enable-pprof."""

import asyncio
from collections.abc import Callable

from kvorum import errors
from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.exchange import Request
from kvorum.node.front.keyspaces.operators import check_root
from kvorum.node.front.member import Member
from kvorum.node.processes.child import ChildContext, Role
from kvorum.server.profiling.routes import ProfileRoutes, Rejection


def profile_routes(child: ChildContext, logger: Logger) -> ProfileRoutes:
    fronts = [f"{Role.FRONT}{index}" for index in range(child.config.front_workers)]
    processes = [*fronts, *(role.value for role in Role if role is not Role.FRONT)]
    return ProfileRoutes(child.run_dir, processes, SideThread(asyncio.get_running_loop()), logger)


def require_root(member: Member, request: Request, on_done: Callable[[Rejection | None], None]) -> None:
    def on_checked(result: str | errors.Status) -> None:
        if isinstance(result, str):
            on_done(None)
        elif result.code in (errors.Code.UNAVAILABLE, errors.Code.DEADLINE_EXCEEDED):
            on_done((503, result.message))
        else:
            on_done((403, f"a profile requires a token or certificate with the root role: {result.message}"))

    if member.calls.auth_enabled:
        check_root(member, request, on_checked)
    else:
        on_done(None)
