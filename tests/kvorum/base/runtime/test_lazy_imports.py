"""Deferred modules are imported on first use."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.live, pytest.mark.slow]

PROGRAM = """
import sys
from kvorum.base.runtime.lazy_imports import defer_unused_imports
defer_unused_imports()
defer_unused_imports()
import inspect
from google.protobuf.internal import python_message
from kvorum.pb.rpc_pb2 import PutRequest
print(PutRequest(key=b"a"), "dis" in sys.modules, "google.protobuf.text_format" in sys.modules)
print(inspect.isfunction(print), "dis" in sys.modules, inspect.cleandoc(" a"))
from inspect import signature
print(signature(lambda a: a), python_message.GeneratedProtocolMessageType.__name__)
"""


def test_deferred_modules_are_imported_on_first_use():
    out = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stdout
    assert out.splitlines() == [
        'key: "a"',
        " False False",
        "False True a",
        "(a) GeneratedProtocolMessageType",
    ]


DATACLASSES = """
from kvorum.base.runtime.lazy_imports import defer_dataclass_methods
defer_dataclass_methods()
defer_dataclass_methods()
from dataclasses import FrozenInstanceError, dataclass, field, replace

@dataclass(frozen=True, slots=True, order=True)
class Point:
    self: int
    tags: tuple = field(default_factory=tuple, kw_only=True)

class Named(Point):
    def __init__(this):
        super().__init__(7)

print(Named(), Point.__init__.__code__.co_name, Point(self=1), replace(Point(1), tags=(2,)))
print(Point(1) == Point(1), Point(1) < Point(2), len({Point(1), Point(1), Point(2)}))
for fail in (Point, lambda: setattr(Point(1), "self", 2)):
    try:
        fail()
    except (TypeError, FrozenInstanceError) as error:
        print(error)
"""


def test_deferred_dataclass_methods_behave_as_ordinary_ones():
    ordinary = DATACLASSES.replace("defer_dataclass_methods()", "")
    deferred, expected = (
        subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
        for program in (DATACLASSES, ordinary)
    )
    assert deferred == expected and len(expected.splitlines()) == 4
