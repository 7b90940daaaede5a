"""Loads the modules of a short kvorumctl command from one file, which `write_bundle.py` has packed.

The archive has this module beside kvorum, because it also loads that package's first imports. A module that the file
lacks, or whose source an operator has patched, is imported as usual.
"""

from __future__ import annotations

import marshal
import mmap
import os
import sys
import zlib
from importlib.machinery import ModuleSpec, SourceFileLoader

TYPE_CHECKING = False  # `typing` is in the bundle.
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType, ModuleType

    Index = dict[str, tuple[str, int | None, int]]
    """For each module: its source's path below the prefix, a checksum if that may be patched, and its code's offset."""

BUNDLE = f"{sys.prefix}/libexec/kvorumctl.bundle"
"""It has the marshalled code of each module, then the marshalled index, and last that index's offset."""

OFFSET_BYTES = 4
MAX_SOURCE_BYTES = 1 << 16


class _Loader(SourceFileLoader):
    marshalled: memoryview

    def get_code(self, fullname: str) -> CodeType:
        code: CodeType = marshal.loads(self.marshalled)
        return code


class _Finder:
    def __init__(self, bundle: memoryview) -> None:
        self._bundle = bundle
        self._index: Index = marshal.loads(bundle[int.from_bytes(bundle[-OFFSET_BYTES:]) :])

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._index:
            return None
        relative_path, checksum, offset = self._index[name]
        source = f"{sys.prefix}/{relative_path}"
        if checksum is not None and checksum != checksum_of(source):
            return None
        loader = _Loader(name, source)
        loader.marshalled = self._bundle[offset:]
        spec = ModuleSpec(name, loader, origin=source)
        spec.has_location = True
        spec.cached = ""  # Python would take as long to work out that path as to load a small module.
        if source.endswith("/__init__.py"):
            spec.submodule_search_locations = [source.removesuffix("/__init__.py")]
        return spec


def checksum_of(path: str) -> int:
    """Returns the checksum of a source, or -1 if it cannot be read, which the usual import then reports."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            return zlib.crc32(os.read(descriptor, MAX_SOURCE_BYTES))
        finally:
            os.close(descriptor)
    except OSError:
        return -1


def use_bundle() -> None:
    descriptor = os.open(BUNDLE, os.O_RDONLY)
    try:
        bundle = mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ, trackfd=False)
    finally:
        os.close(descriptor)
    sys.meta_path.insert(0, _Finder(memoryview(bundle)))
