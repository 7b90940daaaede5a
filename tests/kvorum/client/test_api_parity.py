"""The blocking and the asyncio client have the same methods and arguments, and the generated code is up to date."""

import builtins
import inspect
import re
import typing
from annotationlib import Format, get_annotations
from pathlib import Path

import pytest

import kvorum
from kvorum.embed import Cluster
from ops import blocking_calls

pytestmark = pytest.mark.live

ROOT = Path(__file__).parents[3]

PAIRS = [
    (getattr(kvorum, name), getattr(kvorum, name.removeprefix("Async")))
    for name in kvorum.__all__
    if name.startswith("Async")
]

ASYNC_ONLY = {"fill", "when_lost", "forget", "on_lost", "commit", "step", "step_now", "within", "go_back"}
"""Building blocks of the blocking classes."""
WITH_TIMEOUT = {"next"}
"""Methods that take a timeout only in the blocking API; asyncio has its own timeouts."""


def method_names(kind):
    """Public methods only: other members may be a property in one class and an attribute in the other."""
    return {name for name, value in inspect.getmembers_static(kind, inspect.isfunction) if not name.startswith("_")}


@pytest.mark.parametrize(("async_class", "blocking_class"), PAIRS, ids=lambda kind: kind.__name__)
def test_blocking_and_async_classes_have_same_methods_and_parameters(async_class, blocking_class):
    assert method_names(async_class) - ASYNC_ONLY - WITH_TIMEOUT == method_names(blocking_class) - WITH_TIMEOUT
    for name in method_names(async_class) & method_names(blocking_class) - WITH_TIMEOUT:
        async_method, blocking_method = (
            inspect.getattr_static(async_class, name),
            inspect.getattr_static(blocking_class, name),
        )
        if inspect.isfunction(async_method) and name != "atomic":
            assert list(inspect.signature(async_method, annotation_format=Format.STRING).parameters.values()) == list(
                inspect.signature(blocking_method, annotation_format=Format.STRING).parameters.values()
            ), name


def test_generated_blocking_calls_are_up_to_date():
    assert ROOT.joinpath("kvorum/client/blocking/calls.py").read_text() == blocking_calls.render()


def test_every_type_that_a_public_method_returns_is_exported():
    returned = set()
    for kind in filter(inspect.isclass, (getattr(kvorum, name) for name in kvorum.__all__)):
        for name, member in inspect.getmembers_static(kind):
            function = getattr(member, "fget", member)
            if inspect.isfunction(function) and not name.startswith("_"):
                annotation = get_annotations(function, format=Format.STRING).get("return", "")
                returned.update(re.findall(r"(?<![.\w])[A-Z]\w+", annotation))
    assert {"Written", "AsyncLock"} <= returned
    assert returned - {*kvorum.__all__, *dir(typing), *dir(builtins)} == set()


def test_signatures_of_public_classes_can_be_inspected():
    """`inspect` and `mock.create_autospec` evaluate annotations, which fails for names that only a checker imports."""
    for kind in filter(inspect.isclass, (getattr(kvorum, name) for name in kvorum.__all__)):
        for name, function in inspect.getmembers_static(kind, inspect.isfunction):
            assert inspect.signature(function) is not None, (kind, name)


@pytest.mark.parametrize(
    "function",
    [kvorum.Lock.__init__, kvorum.Queue.__init__, kvorum.Live.__init__, Cluster.running.fget],
    ids=lambda function: function.__qualname__,
)
def test_type_hints_of_generic_classes_resolve(function):
    """An annotation that is kept as a string cannot see the type parameters of its class."""
    assert "return" in typing.get_type_hints(function)
