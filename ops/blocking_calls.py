"""Generates the blocking client's methods from the asyncio ones, with the same names, arguments and docstrings.

python -m ops.blocking_calls > kvorum/client/blocking/calls.py
"""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path
from typing import Final

SOURCES: Final = (
    ("kv", "KeyCalls"),
    ("cluster", "ClusterCalls"),
    ("auth", "AuthCalls"),
    ("keyspaces", "KeyspaceCalls"),
)

IN_LOOP: Final = ("snapshot",)
"""Calls that need an event loop from the start."""

HEAD: Final = '''"""The blocking client's unary methods, generated from the asyncio ones by ops/blocking_calls.py."""

from __future__ import annotations

import os
from collections.abc import Coroutine, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvorum.client.aio import AsyncClient
    from kvorum.client.blocking.fast_path_calls import FastPathCalls
    from kvorum.client.calls.auth import Access
    from kvorum.client.interfaces import Timeout
    from kvorum.client.operations import Condition, Operation
    from kvorum.client.requests import LeaseId, Sort
    from kvorum.client.values import (
        Alarm,
        Deleted,
        Done,
        Keyspace,
        KeyspaceSettings,
        KeyValue,
        LeaseInfo,
        Member,
        Page,
        Permission,
        Snapshot,
        Status,
        StoreHash,
        Text,
        Written,
    )
    from kvorum.pb import rpc_pb2 as rpc


class BlockingCalls:
    """Each raises EtcdError; `timeout` is in seconds, the client's own unless given."""

    @cached_property
    def _calls(self) -> FastPathCalls | AsyncClient:
        """The object that implements the calls."""
        raise NotImplementedError

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a call that may start in any thread."""
        raise NotImplementedError

    def _run_in_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a call that needs the event loop from the start."""
        raise NotImplementedError
'''


def render() -> str:
    parts = [HEAD]
    for name, class_name in SOURCES:
        tree = ast.parse(Path(f"kvorum/client/calls/{name}.py").read_text(encoding="utf-8"))
        (class_node,) = [node for node in tree.body if isinstance(node, ast.ClassDef) and node.name == class_name]
        parts += [
            _render_method(node)
            for node in class_node.body
            if isinstance(node, ast.AsyncFunctionDef) and not node.name.startswith("_")
        ]
    text = "\n".join(parts)
    ruff = Path(sys.executable).parent / "ruff"
    command = [str(ruff), "format", "--stdin-filename", "kvorum/client/blocking/calls.py", "-"]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout


def _render_method(node: ast.AsyncFunctionDef) -> str:
    arguments = node.args
    forwarded = [argument.arg for argument in arguments.args[1:]] + [
        f"{argument.arg}={argument.arg}" for argument in arguments.kwonlyargs
    ]
    doc = ast.get_docstring(node, clean=False) or ""
    assert node.returns is not None
    run = "_run_in_loop" if node.name in IN_LOOP else "_run"
    return (
        f"    def {node.name}({ast.unparse(arguments)}) -> {ast.unparse(node.returns)}:\n"
        f'        """{doc}"""\n'
        f"        return self.{run}(self._calls.{node.name}({', '.join(forwarded)}))\n"
    )


if __name__ == "__main__":
    sys.stdout.write(render())
