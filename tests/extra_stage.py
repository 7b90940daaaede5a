"""What `make test-extra` runs: the tests marked `full`, and those that have more random cases than in `make test`.

Both questions are decided from source text, so that the stage does not import the hundreds of files that add nothing.
"""

import ast
import re
from functools import cache
from pathlib import Path

TESTS = Path(__file__).parent

_MAY_ADD_TESTS = re.compile(r"mark\.full|\brounds\(|Kind\.ETCD|\(Kind\)|, Kind\)|\.conftest import")
"""A test with a `Kind` parameter is marked `full` for etcd (tests/conftest.py). An imported fixture may have one."""


def may_have_extra_tests(path: Path) -> bool:
    """Whether the stage must import a test file. Every other run checks that no file with such a test is missed."""
    conftests = [folder / "conftest.py" for folder in path.parents if TESTS in folder.parents]
    return any(_may_add_tests(file) for file in (path, *conftests))


@cache
def _may_add_tests(path: Path) -> bool:
    return path.exists() and _MAY_ADD_TESTS.search(path.read_text()) is not None


def has_rounds(path: Path, test_name: str) -> bool:
    """Whether a test has more random cases in `make test-full`. `test_name` is its function or its class."""
    return test_name in _names_with_rounds(path)


@cache
def _names_with_rounds(path: Path) -> set[str]:
    source = path.read_text()
    return names_with_rounds(source) if re.search(r"\brounds\(", source) else set()


def names_with_rounds(source: str) -> set[str]:
    """The global names of a module that depend on `rounds`, also through constants, helpers, decorators or fixtures."""
    statements = [(_defined_names(statement), _used_names(statement)) for statement in ast.parse(source).body]
    found = {"rounds"}
    while more := {name for defined, used in statements if used & found for name in defined} - found:
        found |= more
    is_for_all_tests = found & {"pytestmark", "pytest_generate_tests", "autouse"}
    return {name for defined, _ in statements for name in defined} if is_for_all_tests else found


def _defined_names(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        is_autouse = any("autouse" in ast.unparse(decorator) for decorator in statement.decorator_list)
        return {statement.name, "autouse"} if is_autouse else {statement.name}
    # `TestMachine.settings = …` changes TestMachine. Any other kind of statement may change each name that it mentions.
    targets = statement.targets if isinstance(statement, ast.Assign) else [statement]
    return {node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)}


def _used_names(statement: ast.stmt) -> set[str]:
    """Parameters and strings count too, because they may name fixtures."""
    names = set()
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name) | ast.arg(arg=name) | ast.Constant(value=str(name)):
                names.add(name)
    return names
