"""Plans an apply. It is pure: a declaration and a state give the diff and the steps."""

from __future__ import annotations

from typing import NamedTuple

from kvorum.ctl.subcommands.declarative import completion
from kvorum.ctl.subcommands.declarative.access_plan import AccessPlanner
from kvorum.ctl.subcommands.declarative.guards import wrong_target
from kvorum.ctl.subcommands.declarative.limits import exceeded_limits
from kvorum.ctl.subcommands.declarative.model import Declaration, InvalidFile, OnGain, Plan, Server, State
from kvorum.ctl.subcommands.declarative.settings_plan import SettingsPlanner


class Options(NamedTuple):
    prune: bool = False
    allow_over_quota: bool = False
    callers: frozenset[str] = frozenset()
    """The user names by which the cluster may know the caller."""
    on_gain: OnGain = OnGain.STOP


def plan_apply(declaration: Declaration, state: State, options: Options) -> Plan:
    """Raises InvalidFile if any line cannot be applied to this cluster."""
    if problems := list(wrong_target(declaration, state)):
        raise InvalidFile(*problems)
    plan = Plan()
    is_complete = bool(declaration.complete_line)
    if is_complete:
        plan.problems += completion.missing_settings(declaration, state.server)
        declaration = completion.with_defaults(declaration)
    settings = SettingsPlanner(
        plan, state, prune=options.prune, allow_over_quota=options.allow_over_quota, is_complete=is_complete
    )
    if state.server is Server.MEMBER:
        settings.plan_cluster(declaration.cluster)
    else:
        lines = {**declaration.cluster.lines, "keyspaces": declaration.keyspaces_line}
        text = "needs a kvorum member as the endpoint, and no --keyspace; only users and roles can be applied here"
        plan.problems += [(line, f"{key} {text}") for key, line in lines.items() if line]
    AccessPlanner(plan, declaration, state, prune=options.prune, callers=options.callers, on_gain=options.on_gain).run()
    if state.server is Server.MEMBER:
        settings.plan_keyspaces(declaration.keyspaces or {})
    plan.problems += exceeded_limits(plan, declaration, state)
    if plan.problems:
        raise InvalidFile(*plan.problems)
    if is_complete:
        plan.undeclared = completion.undeclared(plan, state)
    return plan
