"""The Python API reference, from the signatures and docstrings of `kvorum.__all__` and `kvorum.embed.__all__`.

It reads the source, because run-time annotations and inherited standard library members differ between Python versions,
and attribute docstrings do not exist at run time.
"""

import ast
import inspect
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import fields, is_dataclass
from functools import cache
from itertools import zip_longest
from typing import Final, NamedTuple

import kvorum.embed
from ops.reference.markdown import code, paragraphs, prose

_WIDTH: Final = 88
_PROTOCOLS: Final = {
    "__enter__": "with",
    "__aenter__": "async with",
    "__await__": "await",
    "__iter__": "for",
    "__aiter__": "async for",
    "__len__": "len()",
    "__contains__": "in",
    "__getitem__": "x[key]",
    "__bool__": "bool()",
}
_ALIASES: Final = {
    "Text": "kvorum.client.values",
    "Timeout": "kvorum.client.interfaces",
    "LeaseId": "kvorum.client.requests",
    "Sort": "kvorum.client.requests",
    "Access": "kvorum.client.calls.auth",
    "Level": "kvorum.client.recipes.stm",
}
"""Type aliases that public signatures use, with their modules."""

INTERNALS: Final = {
    "AsyncAttempt": {"commit"},
    "AsyncClient": {"forget"},
    "AsyncLease": {"forget", "on_lost"},
    "AsyncWatch": {"fill"},
    "AsyncWatchReplies": {"forget", "go_back", "step", "step_now", "within"},
    "Condition": {"to_message"},
    **{name: {"done", "result", "to_message", "to_request"} for name in ("Delete", "Get", "Operation", "Put", "Txn")},
    "RolledBack": {"below"},
    "Server": {"command", "exit_reason", "is_ready", "launch", "wait_ready"},
}
"""By class, the methods that only kvorum's own modules call. They are not part of the public API."""


class Definition(NamedTuple):
    """A function, or an attribute or property."""

    signature: str
    doc: str
    is_function: bool = False


def blocks() -> Iterator[str]:
    yield "# Python API reference"
    yield "For examples, see the [Python client](../client.md) and [testing](../testing.md)."
    exported = {
        f"{module.__name__}.{name}": getattr(module, name)
        for module in (kvorum, kvorum.embed)
        for name in module.__all__
    }
    sections: dict[str, list[str]] = {
        title: []
        for title in ("Blocking API", "asyncio API", "Operations and values", "Exceptions", "Embedded servers")
    }
    for path in sorted(exported, key=lambda path: (not path.endswith("Client"), path.lower())):
        sections[_section(path, exported[path])].append(path)
    for title, paths in sections.items():
        yield f"## {title}"
        for path in paths:
            yield f"### {path}"
            yield from _render_export(path, exported[path])
    yield "## Type aliases"
    yield "These names appear in signatures but are not exported. The alias `Timeout` is unrelated to the exception."
    yield "\n".join(_render_item(_definitions(_source(module), module)[name]) for name, module in _ALIASES.items())


def _section(path: str, value: object) -> str:
    if path.startswith("kvorum.embed."):
        return "Embedded servers"
    if path.startswith("kvorum.Async"):
        return "asyncio API"
    if isinstance(value, type) and issubclass(value, Exception):
        return "Exceptions"
    return "Blocking API" if ".blocking." in getattr(value, "__module__", "") else "Operations and values"


def _render_export(path: str, value: object) -> Iterator[str]:
    if isinstance(value, type):
        yield from _render_class(value)
    else:
        package, _, name = path.rpartition(".")
        module = getattr(value, "__module__", package)
        definition = _definitions(_source(module), module)[name]
        yield from _render_definition(definition) if definition.is_function else [_render_item(definition)]


def _render_class(cls: type) -> Iterator[str]:
    """A class with its inherited members. An exception only names its bases, whose members it would repeat."""
    is_exception = issubclass(cls, Exception)
    members = _members((cls,) if is_exception else cls.__mro__)
    yield paragraphs(ast.get_docstring(_class_source(cls)) or "")
    bases = [base.__name__ for base in cls.__bases__ if is_exception or not base.__module__.startswith("kvorum.")]
    if bases := [name for name in bases if name not in ("object", "Generic")]:
        yield f"Subclass of {', '.join(map(code, bases))}."
    if protocols := [code(syntax) for name, syntax in _PROTOCOLS.items() if name in members]:
        yield f"Supports {', '.join(protocols)}."
    # A class that takes the client's internals is created by a client method, never by the user.
    if (init := members.get("__init__")) and not re.search(r"\b(core|runner|inner):", init.signature):
        signature = init.signature.replace("def __init__", cls.__name__).removesuffix(" -> None")
        yield from _render_definition(init._replace(signature=signature))
    if is_dataclass(cls):
        arguments = (f"{field.name}=..." if field.kw_only else field.name for field in fields(cls))
        yield f"`{cls.__name__}({', '.join(arguments)})` takes these fields:"
    internals = INTERNALS.get(cls.__name__, ())
    public = {name: member for name, member in members.items() if not name.startswith("_") and name not in internals}
    if (twin := getattr(kvorum, cls.__name__.removeprefix("Async"), cls)) is not cls:
        blocking = _members(twin.__mro__)
        for prefix, lead in (("async def", "Coroutines with the arguments of"), ("def", "As in")):
            same = [name for name, member in sorted(public.items()) if _is_twin(member, blocking.get(name), prefix)]
            if same:
                yield f"{lead} [{twin.__name__}](#kvorum{twin.__name__.lower()}): {', '.join(map(code, same))}."
            public = {name: member for name, member in public.items() if name not in same}
    yield "\n".join(_render_item(member) for member in public.values() if not member.is_function)
    for name, member in sorted(public.items()):
        if member.is_function:
            yield f"#### {cls.__name__}.{name}"
            yield from _render_definition(member)


def _members(classes: Sequence[type]) -> dict[str, Definition]:
    members: dict[str, Definition] = {}
    for base in reversed(classes):
        if base.__module__.startswith("kvorum."):
            for name, member in _definitions(_class_source(base).body, base.__module__).items():
                members[name] = member._replace(doc=member.doc or members.get(name, member).doc)
    return members


def _is_twin(method: Definition, blocking: Definition | None, prefix: str) -> bool:
    """Whether a method of the asyncio API would only repeat the blocking one."""
    if blocking is None or not method.signature.startswith(prefix + " ") or method.doc not in ("", blocking.doc):
        return False
    return len({re.sub(r"async def|def|Async|[\s,]", "", each.signature) for each in (method, blocking)}) == 1


def _render_definition(definition: Definition) -> tuple[str, str]:
    return f"```python\n{definition.signature}\n```", paragraphs(definition.doc)


def _render_item(definition: Definition) -> str:
    return f"- `{definition.signature}`" + (f": {prose(definition.doc)}" if definition.doc else "")


@cache
def _source(module: str) -> list[ast.stmt]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    for node in ast.walk(tree):  # quoted annotations are shown like the others
        for field in ("annotation", "returns"):
            annotation = getattr(node, field, None)
            if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
                setattr(node, field, ast.parse(annotation.value, mode="eval").body)
    return tree.body


def _class_source(cls: type) -> ast.ClassDef:
    return next(
        node for node in _source(cls.__module__) if isinstance(node, ast.ClassDef) and node.name == cls.__name__
    )


def _definitions(body: Sequence[ast.stmt], module: str) -> dict[str, Definition]:
    """The definitions in a module or class body, including the attributes that `__init__` sets."""
    definitions = dict(_assignments(body, module, ""))
    for node in body:
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        doc = ast.get_docstring(node) or ""
        if node.returns and any(ast.unparse(decorator).endswith("property") for decorator in node.decorator_list):
            definitions[node.name] = Definition(f"{node.name}: {ast.unparse(node.returns)}", doc)
        else:
            definitions.setdefault(node.name, Definition(_signature(node, module), doc, is_function=True))
        if node.name == "__init__":
            for name, attribute in _assignments(node.body, module, "self."):
                definitions.setdefault(name, attribute)
    return definitions


def _assignments(body: Sequence[ast.stmt], module: str, prefix: str) -> Iterator[tuple[str, Definition]]:
    for node, following in zip_longest(body, body[1:]):
        if not isinstance(node, ast.Assign | ast.AnnAssign):
            continue
        suffix = f": {ast.unparse(node.annotation)}" if isinstance(node, ast.AnnAssign) else ""
        if node.value and not prefix:
            suffix += f" = {_value(node.value, module)}"
        match following:
            case ast.Expr(value=ast.Constant(value=str(text))):
                doc = inspect.cleandoc(text)
            case _:
                doc = ""
        target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
        for path in map(ast.unparse, target.elts if isinstance(target, ast.Tuple) else [target]):
            if path.startswith(prefix) and (name := path.removeprefix(prefix)).isidentifier():
                yield name, Definition(name + suffix, doc)


def _signature(function: ast.FunctionDef | ast.AsyncFunctionDef, module: str) -> str:
    def parameter(argument: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(argument) + (f" = {_value(default, module)}" if default else "")

    args = function.args
    positional = args.posonlyargs + args.args
    defaults = [None] * (len(positional) - len(args.defaults)) + args.defaults
    parts = list(map(parameter, positional, defaults, strict=True))
    if args.posonlyargs:
        parts.insert(len(args.posonlyargs), "/")
    if args.vararg or args.kwonlyargs:
        parts.append("*" + (ast.unparse(args.vararg) if args.vararg else ""))
    parts += map(parameter, args.kwonlyargs, args.kw_defaults, strict=True)
    if args.kwarg:
        parts.append(f"**{ast.unparse(args.kwarg)}")
    parts = [part for part in parts if part not in ("self", "cls")]
    keyword = "async def" if isinstance(function, ast.AsyncFunctionDef) else "def"
    type_parameters = f"[{', '.join(map(ast.unparse, function.type_params))}]" if function.type_params else ""
    head = f"{keyword} {function.name}{type_parameters}("
    tail = f") -> {ast.unparse(function.returns)}" if function.returns else ")"
    text = head + ", ".join(parts) + tail
    if len(text) > _WIDTH:
        text = head + "".join(f"\n    {part}," for part in parts) + "\n" + tail
    return "".join(f"@{ast.unparse(decorator)}\n" for decorator in function.decorator_list) + text


def _value(node: ast.expr, module: str) -> str:
    """An expression, with a named constant replaced by its value."""
    text = ast.unparse(node)
    value = vars(sys.modules[module]).get(text)
    return repr(value) if isinstance(value, int | float | str) else text
