"""Plans an apply from a file's text, and lists its steps."""

from kvorum import Keyspace
from kvorum.ctl.subcommands.declarative.model import SEQUENTIAL_STAGES
from kvorum.ctl.subcommands.declarative.planner import Options, plan_apply
from kvorum.ctl.subcommands.declarative.reader import read_declaration
from tests.kvorum.ctl.subcommands.declarative.states import DEFAULTS, EMPTY


def plan(text, state=EMPTY, **options):
    return plan_apply(read_declaration(text.encode()), state, Options(**options))


def steps_of(planned, rng=None):
    """The steps of a stage run concurrently, so any order of them must work."""
    return [
        step
        for stage, steps in planned.steps.items()
        for step in (rng.sample(steps, len(steps)) if rng and stage not in SEQUENTIAL_STAGES else steps)
    ]


def keyspace(name, state="active", used_bytes=0, **settings):
    return Keyspace(name, state, 0, used_bytes, DEFAULTS._replace(**settings))
