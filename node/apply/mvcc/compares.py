"""Evaluates the compares of a transaction (T13 to T18). One over a range must hold for every key in it."""

from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from operator import attrgetter, eq, gt, lt, ne
from typing import Any, Final

from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.pointers import POINTER, take_chunk
from kvorum.node.apply.mvcc.state import MvccState, key_interval
from kvorum.node.apply.mvcc.steps import Steps, Work
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import Compare

_RELATIONS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    Compare.CompareResult.EQUAL: eq,
    Compare.CompareResult.GREATER: gt,
    Compare.CompareResult.LESS: lt,
    Compare.CompareResult.NOT_EQUAL: ne,
}
"""An unknown result always holds (T17)."""

_CHUNK_ROWS: Final = 100

_VALUE: Final = Compare.CompareTarget.VALUE

_FIELDS: Final[dict[int, tuple[str, int]]] = {
    Compare.CompareTarget.CREATE: ("create_revision", 1),
    Compare.CompareTarget.MOD: ("mod_revision", 2),
    Compare.CompareTarget.VERSION: ("version", 3),
    Compare.CompareTarget.LEASE: ("lease", 4),
    _VALUE: ("value", 0),
}
"""By target: the field, which has the same name in Compare and KeyValue, and its position in an Entry."""

Scan = tuple[Compare, Iterator[bytes]]
"""A compare, and the KeyValues that it has yet to check."""


def open_compares(mvcc: MvccState, compares: Iterable[Compare]) -> list[Scan] | None:
    """Evaluates the cheap compares: None if one fails. The others are returned with a view of the store as of now."""
    current = mvcc.current
    scans: list[Scan] = []
    for compare in compares:
        target = compare.target
        if target not in _FIELDS:  # compares as equal (T17)
            if not _holds(compare.result, 0, 0):
                return None
            continue
        field, position = _FIELDS[target]
        stored: Iterator[bytes] | None = None
        entry = None
        if compare.range_end:
            first, last = current.index_bounds(*key_interval(compare.key, compare.range_end))
            stored = current.scan(first, last) if first < last else None
        elif (entry := current.get(compare.key)) is not None and target == _VALUE and entry[0][0] == POINTER:
            stored = iter(entry[:1])
        if stored is not None:
            scans.append((compare, current.load_all(stored) if target == _VALUE else stored))
        elif target == _VALUE:
            if entry is None or not _holds(compare.result, KeyValue.FromString(entry[0]).value, compare.value):
                return None
        # An absent key has zeros (T13, T14), and so has a target of another union member (T16).
        elif not _holds(compare.result, 0 if entry is None else entry[position], getattr(compare, field)):
            return None
    return scans


def scans_hold(scans: list[Scan], work: Work) -> Steps[bool]:
    for compare, kvs in scans:
        field = _FIELDS[compare.target][0]
        relation, expected = _RELATIONS.get(compare.result), getattr(compare, field)
        while relation and (chunk := take_chunk(kvs, min(_CHUNK_ROWS, steps.STEP_ROWS))[0]):
            if not all(map(relation, map(attrgetter(field), map(KeyValue.FromString, chunk)), repeat(expected))):
                return False
            if work.spend((len(chunk) + 1) // 2, sum(map(len, chunk))):
                yield
    return True


def _holds(result: int, actual: int | bytes, expected: int | bytes) -> bool:
    return result not in _RELATIONS or _RELATIONS[result](actual, expected)
