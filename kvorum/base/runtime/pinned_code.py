"""Pins the code that a server started with, so that pip may remove and rewrite its files while it runs.

Servers import modules and start processes long after their start. So the first process copies kvorum's sources into one
file in memory, which all its descendants share and import from. The disk then only supplies bytecode for sources that
are still identical. Other packages are not pinned: pip leaves them alone unless it upgrades them.

A new interpreter runs this module's source before it can find kvorum, so it may import only the standard library.
"""

# pathlib is slow, both to import and for a thousand files.
# ruff: noqa: PTH113, PTH116, PTH119, PTH120, PTH123, PTH208
import marshal
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType

Extent = tuple[int, int]
"""A size and an offset in the file in memory."""


class _Pin:
    """The copy of the package, and the import system's finder for it."""

    def __init__(self, fd: int, index: Extent) -> None:
        self.fd, self.index = fd, index
        self.parent: str
        self.extents: dict[str, Extent]  # by the path on disk
        self.parent, self.extents = marshal.loads(os.pread(fd, *index))

    def read(self, path: str) -> bytes:
        return os.pread(self.fd, *self.extents[path])

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        stem = f"{self.parent}/{name.replace('.', '/')}"
        for source, locations in ((f"{stem}.py", None), (f"{stem}/__init__.py", [stem])):
            if source in self.extents:
                spec = ModuleSpec(name, _Loader(name, source), origin=source)
                spec.has_location, spec.submodule_search_locations = True, locations
                return spec
        return None


class _Loader(SourceFileLoader):
    def get_data(self, path: str) -> bytes:
        return _pin.read(path) if _pin is not None and path == self.path else _read(path)

    def path_stats(self, path: str) -> Mapping[str, float]:
        """After an OSError, Python neither reads nor writes bytecode, and compiles the source from `get_data`."""
        status = os.stat(path)
        if _read(path) != self.get_data(path):
            raise OSError(f"{path} has changed")
        return {"mtime": status.st_mtime, "size": status.st_size}


_pin: _Pin | None = None


def pin_code() -> None:
    """Call it early in a process that runs for long. It does nothing outside Linux, or if kvorum is in a zip file."""
    if sys.platform == "linux" and _pin is None and os.path.isfile(__file__) and __file__.endswith(".py"):
        import fcntl

        try:
            created = _create_memory_file()
            with open(created, "wb", 1 << 16) as file:
                package = __file__.rsplit("/", 3)[0]
                extents, offset = {}, 0
                for path in _files(package):
                    size = file.write(_read(path))
                    extents[path] = size, offset
                    offset += size
                size = file.write(marshal.dumps((os.path.dirname(package), extents)))
                file.flush()
                # The descriptor must not take the place of a closed standard stream.
                adopt(fcntl.fcntl(created, fcntl.F_DUPFD_CLOEXEC, 3), (size, offset))
        except OSError as error:
            print(
                f"cannot copy kvorum's code to memory, so do not reinstall it while it runs: {error}", file=sys.stderr
            )


def adopt(fd: int, index: Extent) -> None:
    global _pin
    _pin = _Pin(fd, index)
    sys.meta_path.insert(0, _pin)


def pinned_fds() -> tuple[int, ...]:
    """The descriptors that every child process must inherit."""
    return () if _pin is None else (_pin.fd,)


def bootstrap_code() -> str:
    """The statements with which a child's `python -c` must begin in order to use the same code."""
    if _pin is None:
        return ""
    source = _pin.extents[f"{_pin.parent}/{__name__.replace('.', '/')}.py"]
    return (
        f"import os, sys; pin = sys.modules[{__name__!r}] = type(sys)({__name__!r}); "
        f"exec(os.pread({_pin.fd}, *{source}), vars(pin)); pin.adopt({_pin.fd}, {_pin.index}); "
    )


def read_directory(directory: str) -> dict[str, bytes]:
    """The contents of the files in one of the package's directories, by name."""
    if _pin is None:
        return {name: _read(f"{directory}/{name}") for name in os.listdir(directory)}
    return {os.path.basename(path): _pin.read(path) for path in _pin.extents if os.path.dirname(path) == directory}


def is_code_replaced() -> bool:
    """Whether other code has been installed, whose dependencies may not fit the pinned code.

    A file that is missing or only begun proves nothing, because pip may be at work.
    """
    if _pin is None:
        return False
    for path in _pin.extents:
        try:
            if not _pin.read(path).startswith(_read(path)):
                return True
        except OSError:
            continue
    return False


def _create_memory_file() -> int:
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        from contextlib import suppress

        with suppress(OSError):
            return os.memfd_create("kvorum-code")
    import tempfile  # A Python that was built for an old glibc lacks that call, and a sandbox may reject it.

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _files(directory: str) -> Iterator[str]:
    """The sources and the console's files."""
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_dir():
                if entry.name.isidentifier() and entry.name != "__pycache__":
                    yield from _files(entry.path)
            elif entry.is_file() and (entry.name.endswith(".py") or directory.endswith("/static")):
                yield entry.path


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read()
