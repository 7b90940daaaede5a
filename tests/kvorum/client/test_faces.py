"""The two clients have the same names, arguments and docstrings, and what is generated is up to date."""

import builtins
import inspect
import re
import typing
from pathlib import Path

import pytest

import kvorum
from ops import blocking_calls

ROOT = Path(__file__).parents[3]

PAIRS = [
    (getattr(kvorum, name), getattr(kvorum, name.removeprefix("Async")))
    for name in kvorum.__all__
    if name.startswith("Async")
]

ASYNC_ONLY = {"fill", "when_lost", "forget", "on_lost", "commit", "step", "step_now", "within", "go_back"}
"""What the blocking ones are made of."""
BLOCKING_ONLY = {"check"}
WITH_TIMEOUT = {"next"}
"""Waits that asyncio's own timeouts cut short."""


def names(kind):
    """Methods: what else there is may be a property here and an attribute there."""
    return {name for name, value in inspect.getmembers_static(kind, inspect.isfunction) if not name.startswith("_")}


@pytest.mark.parametrize(("ours", "theirs"), PAIRS, ids=lambda kind: kind.__name__)
def test_same_names_and_arguments(ours, theirs):
    assert names(ours) - ASYNC_ONLY - WITH_TIMEOUT == names(theirs) - BLOCKING_ONLY - WITH_TIMEOUT
    for name in names(ours) & names(theirs) - WITH_TIMEOUT:
        one, other = inspect.getattr_static(ours, name), inspect.getattr_static(theirs, name)
        if inspect.isfunction(one) and name != "atomic":
            assert list(inspect.signature(one).parameters.values()) == list(
                inspect.signature(other).parameters.values()
            ), name


def test_the_blocking_calls_are_what_the_asyncio_ones_say():
    assert ROOT.joinpath("kvorum/client/blocking/calls.py").read_text() == blocking_calls.render()


def test_every_type_that_a_public_method_returns_is_exported():
    returned = set()
    for kind in filter(inspect.isclass, (getattr(kvorum, name) for name in kvorum.__all__)):
        for name, member in inspect.getmembers_static(kind):
            function = getattr(member, "fget", member)
            if inspect.isfunction(function) and not name.startswith("_"):
                returned.update(re.findall(r"(?<![.\w])[A-Z]\w+", str(function.__annotations__.get("return"))))
    assert {"Written", "AsyncLock"} <= returned
    assert returned - {*kvorum.__all__, *dir(typing), *dir(builtins)} == set()
