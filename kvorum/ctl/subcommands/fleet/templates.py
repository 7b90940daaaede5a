"""Renders Jinja2 templates from keys. Keys and values are only ever data, never a template."""

from __future__ import annotations

import json
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import BuiltinMethodType
from typing import Any, Final

import jinja2
import yaml

from kvorum.base.quoting import quoted
from kvorum.ctl.subcommands.fleet.failure import RenderFailed
from kvorum.ctl.subcommands.fleet.instances import Instance, parse_instance
from kvorum.tools.log import Log

MAX_FILE_CHARACTERS: Final = 256 << 20
MAX_YAML_NODES: Final = 1_000_000
"""With its aliases expanded. A few hundred bytes could otherwise stand for gigabytes."""

_ERRORS: Final = "surrogateescape"
"""Bytes that are not UTF-8 pass from a value to the file unchanged."""


class _Keys(dict[str, str]):
    """A key outside the command's prefixes is unknown, so it must not count as absent, and get a default."""

    prefixes: tuple[str, ...] = ()

    def require_followed(self, key: object) -> None:
        if not (isinstance(key, str) and key.startswith(self.prefixes)):
            raise ValueError(f"{key!r} is outside the command's prefixes")

    def __contains__(self, key: object) -> bool:
        self.require_followed(key)
        return super().__contains__(key)

    def get(self, key: str, default: Any = None, /) -> Any:
        self.require_followed(key)
        return super().get(key, default)


class _Environment(jinja2.Environment):
    def getitem(self, obj: Any, argument: Any) -> Any:
        """A missing key is an error, even if it has the name of a method, such as `items`."""
        if not isinstance(obj, dict):
            return super().getitem(obj, argument)
        return obj[argument] if argument in obj else self.undefined(f"there is no key {argument!r}")


class _Missing(jinja2.StrictUndefined):
    """It also fails within a list or a mapping, which would otherwise print it as `Undefined`."""

    __slots__ = ()

    def __repr__(self) -> str:
        self._fail_with_undefined_error()


def _printed(value: Any) -> Any:
    """Rejects a method. `limits.items` is one even if the JSON has such a field, and would print its address."""
    if isinstance(value, BuiltinMethodType):
        raise ValueError(f'.{value.__name__} is a method: write ["{value.__name__}"] for a field of that name')
    return value


class Template:
    def __init__(self, path: Path, prefixes: Sequence[bytes], log: Log, *, allows_few_instances: bool) -> None:
        """It can include the templates in its directory. Raises RenderFailed if it is unreadable or malformed."""
        self._path = path
        self._log = log
        self._skipped: dict[str, str] = {}
        """By key, why the last rendering has left an instance out."""
        self._prefixes = tuple(prefix.decode(errors=_ERRORS) for prefix in prefixes)
        self._allows_few_instances = allows_few_instances
        self._environment = _Environment(
            loader=jinja2.FileSystemLoader(path.parent, "utf-8-sig"),
            undefined=_Missing,
            keep_trailing_newline=True,
            finalize=_printed,
        )
        self._environment.filters.update(
            under=self._under,
            instances=self._instances,
            from_json=_from_json,
            from_yaml=_from_yaml,
            to_json=_to_json,
            to_yaml=_to_yaml,
        )
        self._load()

    def render(self, values: Mapping[bytes, bytes]) -> bytes:
        """Raises RenderFailed, with the template's line."""
        template = self._load()
        keys = _Keys((key.decode(errors=_ERRORS), values[key].decode(errors=_ERRORS)) for key in sorted(values))
        keys.prefixes = self._prefixes
        known = self._skipped
        self._skipped = {}
        parts = []
        size = 0
        try:
            for part in template.generate(keys=keys):
                parts.append(part)
                size += len(part)
                if size > MAX_FILE_CHARACTERS:
                    raise ValueError(f"the file exceeds {MAX_FILE_CHARACTERS >> 20} MiB")
            return "".join(parts).encode(errors=_ERRORS)
        except Exception as error:  # a template can raise anything
            raise RenderFailed(f"{self._place_of(error)}: {error}") from None
        finally:
            for key in sorted(self._skipped.keys() - known.keys()):
                self._log.warn(f"Warning: leaving out the instance {quoted(key)}: {self._skipped[key]}")

    def _load(self) -> jinja2.Template:
        """Reads the template again if its file has changed."""
        try:
            return self._environment.get_template(self._path.name)
        except jinja2.TemplateSyntaxError as error:
            raise RenderFailed(f"{self._path}, line {error.lineno}: {error.message}") from None
        except jinja2.TemplateNotFound:
            raise RenderFailed(f"{self._path}: there is no such template") from None
        except UnicodeDecodeError:
            raise RenderFailed(f"{self._path}: a template must be UTF-8 text") from None
        except OSError as error:
            raise RenderFailed(f"{self._path}: {error.strerror}") from None

    def _place_of(self, error: Exception) -> str:
        """Jinja2 adds a frame for each template to the traceback."""
        for frame in reversed(traceback.extract_tb(error.__traceback__)):
            if not frame.filename.endswith(".py") and Path(frame.filename).is_relative_to(self._path.parent):
                return f"{Path(frame.filename).name}, line {frame.lineno}"
        return self._path.name

    def _under(self, keys: Mapping[str, str], prefix: str) -> dict[str, str]:
        """The keys with a prefix, without it."""
        if isinstance(keys, _Keys) and not any(followed.startswith(prefix) for followed in self._prefixes):
            keys.require_followed(prefix)
        return {key.removeprefix(prefix): value for key, value in keys.items() if key.startswith(prefix)}

    def _instances(self, keys: Mapping[str, str], service: str, min: int = 1) -> list[Instance]:
        """The registered instances of a service, by name. Fewer than `min` are an error."""
        prefix = f"{service}/"
        if not prefix.startswith(self._prefixes):
            raise ValueError(f"the service {service} needs {prefix} among the command's prefixes")
        instances = []
        for name, value in self._under(keys, prefix).items():
            try:
                instances.append(parse_instance(name, value.encode(errors=_ERRORS)))
            except ValueError as error:  # one agent must not stop the rendering of all
                self._skipped[prefix + name] = str(error)
        if len(instances) < min and not self._allows_few_instances:
            raise ValueError(f"the service {service} has {len(instances)} instances, and the template requires {min}")
        return instances


def _from_json(text: str) -> Any:
    try:
        return json.loads(_defined(text))
    except json.JSONDecodeError as error:
        raise ValueError(f"invalid JSON: {error}") from None


def _from_yaml(text: str) -> Any:
    """Its errors name only the position, since a value may be a secret."""
    try:
        document = yaml.safe_load(_defined(text))
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise ValueError(f"invalid YAML in line {line} of the value: {error.problem}") from None
    _require_limited(document)
    return document


def _require_limited(document: Any) -> None:
    pending = [document]
    nodes = 1
    while pending:
        node = pending.pop()
        children = node.values() if isinstance(node, dict) else node if isinstance(node, list | tuple) else ()
        nodes += len(children)
        if nodes > MAX_YAML_NODES:
            raise ValueError(f"the YAML has more than {MAX_YAML_NODES:,} nodes with its aliases expanded")
        pending += children


def _to_json(value: Any, indent: int | None = None) -> str:
    return json.dumps(_plain(value), indent=indent, ensure_ascii=False)


def _to_yaml(value: Any) -> str:
    text = yaml.safe_dump(_plain(value), sort_keys=False, allow_unicode=True, width=1 << 30)
    return text.removesuffix("...\n").rstrip("\n")


def _plain(value: Any) -> Any:
    """The value with only the types of JSON and YAML."""
    if isinstance(value, Instance):
        return value._asdict()
    if isinstance(value, dict):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_plain, value))
    return _defined(value)


def _defined[T](value: T) -> T:
    """Raises the error of a missing key, which a filter's own error would hide."""
    if isinstance(value, jinja2.Undefined):
        value._fail_with_undefined_error()
    return value
