"""Modules import only from their own layer and lower ones, and never from a test file."""

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

LAYERS = (
    # The base.
    ("kvorum.errors", "kvorum.pb", "kvorum.base"),
    ("kvorum.base.protocol",),
    ("kvorum.base.telemetry",),
    ("kvorum.base.tenancy", "kvorum.base.etcd_files"),
    ("kvorum.base.runtime",),
    ("kvorum.base.cli",),
    ("kvorum.base.net",),
    ("kvorum.base.wire.tls",),
    ("kvorum.base.wire",),
    ("kvorum.base.upstream",),
    # The public API. The package itself only re-exports the client's names.
    ("kvorum", "kvorum.client"),
    ("kvorum.etcd3", "kvorum.embed", "kvorum.pytest_plugin"),
    # Shared by servers.
    ("kvorum.server",),
    # The tools.
    ("kvorum.tools", "kvorum.tools.v2_client"),
    ("kvorum.tools.source",),
    ("kvorum.tools.replication", "kvorum.tools.backup"),
    # The programs. locust runs inside `kvorumctl loadtest`, and uses its connection settings.
    ("kvorum.ctl", "kvorum.locust.catalog"),
    ("kvorum.locust",),
    ("kvorum.node", "kvorum.node.links", "kvorum.node.raft.core"),
    ("kvorum.node.flags", "kvorum.node.processes"),
    ("kvorum.node.apply",),
    ("kvorum.node.start",),
    ("kvorum.node.raft", "kvorum.node.join"),
    ("kvorum.node.watch",),
    ("kvorum.node.front",),
    ("kvorum.node.v2proxy",),
    # The proxy's folders, against the direction of a call.
    ("kvorum.proxy",),
    ("kvorum.proxy.settings", "kvorum.proxy.metrics", "kvorum.proxy.namespaces"),
    ("kvorum.proxy.tenants",),
    ("kvorum.proxy.callers",),
    ("kvorum.proxy.forward",),
    ("kvorum.proxy.watch", "kvorum.proxy.lease"),
    ("kvorum.proxy.cache",),
    ("kvorum.proxy.operator",),
    ("kvorum.proxy.keyspaces",),
    ("kvorum.proxy.http",),
    ("kvorum.proxy.server",),
    ("kvorum.node.__main__", "kvorum.proxy.__main__", "kvorum.gateway", "kvorum.utl"),
    ("kvorum.install", "kvorum.__main__"),
)
"""A module belongs to the layer of its longest matching prefix, and may import from that layer and earlier ones."""

LAYER_INDEX = {layer_prefix: index for index, prefixes in enumerate(LAYERS) for layer_prefix in prefixes}

VERSIONS = {"kvorum.__version__", "kvorum.API_VERSION"}
"""Constants of the package itself, which every layer may import."""

SERVERS = ("kvorum.node", "kvorum.proxy", "kvorum.gateway")

FAMILY = re.compile(r"kvorum\.ctl\.(subcommands\.\w+|console|v2)\b")
"""The folder of a family of kvorumctl's commands."""

COMMAND_TABLES = ("kvorum.ctl.command", "kvorum.ctl.commands")
"""The modules that assemble kvorumctl from the families' flag tables."""

RERUN_OTHER_TESTS = {"tests/proxy/watch/test_contract.py"}
"""Files that import test files in order to run their tests against another implementation."""

IMPORT = re.compile(
    r"^(?P<indent> *)(?P<statement>from [\w.]+ import (\([^)]*\)|.*)|import [\w.]+(?= as |  #|$))", re.M
)
"""An import statement as ruff formats it."""

TEST_FILE_IMPORT = re.compile(r"^ *(?:from|import) (?:[^\n(#]*\([^)]*|[^\n#]*)\btest_\w", re.MULTILINE)


def layer_prefix(module):
    while module not in LAYER_INDEX:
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


def imported_names(nodes):
    names = []
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module:
            names += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
    return names


@cache
def parsed_imports(path):
    """The names of the top-level imports, and of all. Parsing whole modules would take ten times as long."""
    found = [(match["indent"], ast.parse(match["statement"]).body[0]) for match in IMPORT.finditer(path.read_text())]
    return imported_names(node for indent, node in found if not indent), imported_names(node for _, node in found)


def imports(path, at_load=False):
    """The names that a module imports. With `at_load`, only its top-level imports."""
    return parsed_imports(path)[not at_load]


@pytest.mark.slow
def test_no_module_imports_from_a_higher_layer():
    violations = [
        f"{module} imports {name}"
        for module, path in modules()
        for name in imports(path)
        if module != "kvorum"  # it re-exports lazily and imports nothing at load
        if name.startswith("kvorum") and name not in VERSIONS
        if LAYER_INDEX[layer_prefix(name)] > LAYER_INDEX[layer_prefix(module)]
    ]
    assert not violations


def test_admission_imports_no_protocols_calls():
    forbidden = ("kvorum.base.wire.grpc.", "kvorum.base.wire.routes.", "kvorum.base.wire.http2.exchange.")
    files = (ROOT / "kvorum/base/wire/admission").glob("*.py")
    assert [name for path in files for name in imports(path) if name.startswith(forbidden)] == []


def test_top_level_imports_have_no_cycles():
    paths = dict(modules())
    needs = {
        module: {name if name in paths else name.rpartition(".")[0] for name in imports(path, at_load=True)}
        for module, path in paths.items()
    }
    assert "kvorum.base.wire.limits" in needs["kvorum.base.wire.server"]
    TopologicalSorter(needs).prepare()  # raises CycleError, which names them


def test_member_proxy_and_gateway_do_not_import_each_other():
    violations = [
        f"{module} imports {name}"
        for module, path in modules()
        for name in imports(path)
        for tier in SERVERS
        if module.startswith(tier) and name.startswith(SERVERS) and not name.startswith(tier)
    ]
    assert not violations


@pytest.mark.parametrize(
    ("importers", "forbidden"),
    [
        (SERVERS, ("kvorum.tools", "kvorum.ctl", "kvorum.locust")),
        ("kvorum.tools", "kvorum.server"),
        ("kvorum.tools.backup", "kvorum.tools.replication"),
        ("kvorum.tools.replication", "kvorum.tools.backup"),
        ("kvorum.node.front", "kvorum.node.raft"),
    ],
    ids=["servers", "tools", "backup", "replication", "front"],
)
def test_package_does_not_import_what_it_must_work_without(importers, forbidden):
    for module, path in modules():
        if module.startswith(importers):
            assert not [name for name in imports(path) if name.startswith(forbidden)], module


def family_of(name):
    return match[1] if (match := FAMILY.match(name)) else None


def test_only_its_own_modules_import_from_a_family_of_commands():
    assert {"subcommands.data", "subcommands.security", "v2"} <= {family_of(module) for module, _ in modules()}
    violations = [
        f"{module} imports {name}"
        for module, path in modules()
        if module not in COMMAND_TABLES
        for name in imports(path)
        if family_of(name) not in (None, family_of(module))
    ]
    assert not violations, "move what both need to kvorum/ctl or kvorum/ctl/admin"


def test_flag_tables_import_only_flags():
    """Every command loads all of them."""
    tables = [path for module, path in modules() if re.fullmatch(r"kvorum\.ctl\.(.*\.)?flags", module)]
    assert tables
    allowed = ("typing.", "kvorum.base.cli.commands.", "kvorum.base.cli.flags.", "kvorum.ctl.flags.")
    assert not [name for path in tables for name in imports(path) if not name.startswith(allowed)]


def test_every_entry_of_the_package_has_a_layer():
    assert {".".join(module.split(".")[:2]) for module, _ in modules()} <= set(LAYER_INDEX)


@pytest.mark.slow
def test_no_module_imports_from_a_test_file():
    paths = [path for folder in ("tests", "loadtest") for path in ROOT.joinpath(folder).rglob("*.py")]
    importers = {str(path.relative_to(ROOT)) for path in paths if TEST_FILE_IMPORT.search(path.read_text())}
    assert importers == RERUN_OTHER_TESTS, "move shared code to a plain module"
