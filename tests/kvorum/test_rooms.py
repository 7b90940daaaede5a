"""Imports run one way: from what clients meet down to what everything stands on."""

import ast
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).parents[2]

LAYERS = (
    ("kvorum",),
    ("kvorum.client",),
    (
        "kvorum.node.backup.page",
        "kvorum.node.backup.reader",
        "kvorum.node.backup.checksum",
        "kvorum.node.backup.contents",
    ),
    ("kvorum.ctl", "kvorum.replication"),
    ("kvorum.etcd3", "kvorum.embed", "kvorum.pytest_plugin"),
    ("kvorum.node", "kvorum.node.links", "kvorum.node.raft.core", "kvorum.node.backup"),
    ("kvorum.node.flags", "kvorum.node.processes"),
    ("kvorum.node.apply",),
    ("kvorum.node.start",),
    ("kvorum.node.raft",),
    ("kvorum.node.watch",),
    ("kvorum.node.front",),
    ("kvorum.node.v2proxy",),
    ("kvorum.node.__main__", "kvorum.proxy", "kvorum.gateway", "kvorum.utl", "kvorum.__main__"),
)
"""A module belongs to the longest name that it begins with, and may import from its layer and those before it."""

HEIGHT = {room: height for height, rooms in enumerate(LAYERS) for room in rooms}


def room(module):
    while module not in HEIGHT:
        module = module.rpartition(".")[0]
    return module


def modules():
    """Every module of the package, with its file."""
    for folder in ("kvorum", "node", "proxy", "gateway"):
        for path in ROOT.joinpath(folder).rglob("*.py"):
            parts = path.relative_to(ROOT).with_suffix("").parts
            if parts[:2] in (("kvorum", "node"), ("kvorum", "proxy"), ("kvorum", "gateway")):
                continue  # links to the folders beside it
            yield ".".join(parts if folder == "kvorum" else ("kvorum", *parts)).removesuffix(".__init__"), path


@cache
def parsed(path):
    return ast.parse(path.read_text())


@cache
def imports(path, at_load=False):
    """What a module imports; `at_load`: only what it cannot be loaded without."""
    names = []
    for node in parsed(path).body if at_load else ast.walk(parsed(path)):
        if isinstance(node, ast.ImportFrom) and node.module:
            names += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
    return names


def test_no_module_imports_from_a_higher_layer():
    wrong = [
        f"{module} imports {name}"
        for module, path in modules()
        for name in imports(path)
        if module != "kvorum"  # where users find what lies deeper; it loads nothing by itself
        if name.startswith("kvorum") and HEIGHT[room(name)] > HEIGHT[room(module)]
    ]
    assert not wrong


def test_no_modules_need_each_other_to_load():
    paths = dict(modules())
    needs = {
        module: {name if name in paths else name.rpartition(".")[0] for name in imports(path, at_load=True)}
        for module, path in paths.items()
    }
    assert "kvorum.wire.limits" in needs["kvorum.wire.server"]
    TopologicalSorter(needs).prepare()  # raises CycleError, which names them


def test_members_proxy_and_gateway_need_nothing_of_each_other():
    tiers = ("kvorum.node", "kvorum.proxy", "kvorum.gateway")
    wrong = [
        f"{module} imports {name}"
        for module, path in modules()
        for name in imports(path)
        for tier in tiers
        if module.startswith(tier) and name.startswith(tiers) and not name.startswith(tier)
    ]
    assert not wrong
