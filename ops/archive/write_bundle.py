"""Packs the modules of a short kvorumctl command for `kvorum_bundle.py`. The archive's own Python runs it.

Finding, opening and checking their bytecode files one by one takes a tenth of such a command's CPU.
"""

import ast
import marshal
import os
import sys
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.tools.short_process import prepare_short_process

if TYPE_CHECKING:
    from ops.archive import kvorum_bundle
else:
    import kvorum_bundle

ROOTS: Final = (
    "kvorum.base.cli.main",
    "kvorum.base.durations",
    "kvorum.base.wire.tls",
    "kvorum.client.blocking.client",
    "kvorum.ctl.client_tls",
    "kvorum.ctl.command",
    "kvorum.ctl.commands",
    "kvorum.ctl.methods",
    "kvorum.ctl.subcommands.data.kv",
)
"""The bundle has these modules, and those that they import. A test of the archive finds any that a `get` lacks."""


def loaded_sources() -> dict[str, Path]:
    """Imports the roots, and returns the source of each loaded module that has one."""
    prepare_short_process()
    for root in ROOTS:
        import_module(root)
    specs = filter(None, (getattr(module, "__spec__", None) for module in list(sys.modules.values())))
    return {spec.name: Path(spec.origin) for spec in specs if isinstance(spec.loader, SourceFileLoader)}


def remove_documentation(tree: ast.Module) -> None:
    """Removes the docstrings and the annotations of functions, which a command never reads."""
    for node in ast.walk(tree):
        if isinstance(node, ast.arg):
            node.annotation = None
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            node.value.value = ""


def main(recorded_prefix: str) -> None:
    """`recorded_prefix` takes the place of the build directory in the code's file names."""
    bundle = bytearray()
    index: kvorum_bundle.Index = {}
    for name, path in sorted(loaded_sources().items()):
        source = path.read_bytes()
        tree = ast.parse(source)
        checksum = None
        if name.partition(".")[0] == "kvorum":
            if len(source) >= kvorum_bundle.MAX_SOURCE_BYTES:
                continue  # its checksum would miss a patch at the end
            remove_documentation(tree)
            checksum = kvorum_bundle.checksum_of(str(path))
        relative_path = os.path.relpath(path, sys.prefix)
        index[name] = relative_path, checksum, len(bundle)
        bundle += marshal.dumps(compile(tree, f"{recorded_prefix}/{relative_path}", "exec", dont_inherit=True))
    index_offset = len(bundle).to_bytes(kvorum_bundle.OFFSET_BYTES)
    Path(kvorum_bundle.BUNDLE).write_bytes(bundle + marshal.dumps(index) + index_offset)


if __name__ == "__main__":
    main(sys.argv[1])
