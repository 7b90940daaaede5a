"""Reads and edits member.yaml. An edit keeps the operator's comments, order and other settings."""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import PurePath
from typing import Final

import yaml

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.runtime.exit import StartFailed
from kvorum.base.yaml_loader import TabLoader
from kvorum.install.interfaces import Machine, Values
from kvorum.install.layout import MEMBER
from kvorum.node import flags
from kvorum.node.config import Config
from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.config_file import read_config_file, setting_texts
from kvorum.node.flags.file_keys import IN_SECTIONS, KEYS, Keys
from kvorum.node.flags.yaml_text import NULLS, decode_yaml, read_yaml

_PLAIN: Final = re.compile(r"(?![\d_]+(\.\d*)?([eE]\d+)?$)[\w/]([\w./:,=-]*[\w/])?", re.ASCII)
"""Numbers are quoted, because the file's parser would rewrite some of them."""


def read(data: bytes) -> dict[str, str]:
    return dict(_read(data))


@lru_cache
def _read(data: bytes) -> Values:
    """A plan reads each version of the file several times."""
    try:
        read_config_file(MEMBER.settings_file, lambda _path: data)
    except (CheckFailed, StartFailed) as error:
        raise CommandFailed(f"{MEMBER.settings_file} is invalid: {error}") from None
    return {name: text for name, text in setting_texts(read_yaml(data)).items() if text}


def parse(data: bytes, arguments: Sequence[str] = (), variables: Values | None = None) -> flags.Start:
    """The result of the member's own parser, with the data directory as its unit resolves it.

    `arguments` and `variables` are those of the unit.
    """
    argv = ["kvorum", f"--config-file={MEMBER.settings_file}", *arguments]
    parsed = flags.parse(argv, variables or {}, lambda _path: data)
    if isinstance(parsed, flags.Exit):
        reason = parsed.log_records[-1].fields.get("error") if parsed.log_records else None
        raise CommandFailed(parsed.stderr.strip() or str(reason or "the member would exit at once"))
    data_dir = str(PurePath(MEMBER.state_dir, parsed.config.data_dir))
    return parsed._replace(config=replace(parsed.config, data_dir=data_dir))


def has_data(machine: Machine, config: Config) -> bool:
    return machine.info(f"{config.data_dir}/member/identity") is not None


def edit(data: bytes, values: Values) -> bytes:
    """Returns the file with exactly these settings."""
    current, text = read(data), decode_yaml(data)
    changed = [name for name in {**values, **current} if values.get(name) != current.get(name)]
    if not changed:
        return data
    try:
        for name in changed:
            text = _set(text, name, values.get(name, ""))
        is_correct = read(text.encode()) == values
    except yaml.YAMLError, CommandFailed:
        is_correct = False
    if not is_correct:  # The file may have aliases, or several documents.
        raise CommandFailed(f"cannot edit {MEMBER.settings_file} safely: change {', '.join(changed)} there yourself")
    return text.encode()


def _set(text: str, name: str, value: str) -> str:
    scalar = value if _PLAIN.fullmatch(value) and value not in NULLS else json.dumps(value, ensure_ascii=False)
    root = yaml.compose(text, TabLoader)
    if found := [(key, node) for setting, key, node in _entries(root, KEYS) if setting == name]:
        for key, node in reversed(found):
            before, after = text[: key.start_mark.index], text[_end_of(node) :]
            text = before + f"{key.value}: {scalar}" + after if value else before.rstrip(" ") + after.partition("\n")[2]
        return text
    section, _, key_name = IN_SECTIONS.get(name, name).rpartition(".")
    for setting, _, node in _entries(root, KEYS):
        if section and setting == KEYS[section] and isinstance(node, yaml.MappingNode) and node.value:
            first = node.value[0][0].start_mark
            return f"{text[: first.index]}{key_name}: {scalar}\n{' ' * first.column}{text[first.index :]}"
    heading = f"{section}:\n  " if section else ""
    return text + ("" if text[-1:] in ("", "\n") else "\n") + f"{heading}{key_name}: {scalar}\n"


def _entries(mapping: yaml.Node | None, keys: Keys) -> Iterator[tuple[object, yaml.Node, yaml.Node]]:
    """Each key with its entry in `keys`, which is the name of a setting or the keys of a section."""
    for key, node in mapping.value if isinstance(mapping, yaml.MappingNode) else ():
        entry = keys.get(key.value.casefold(), "")
        yield entry, key, node
        if not isinstance(entry, str):
            yield from _entries(node, entry)


def _end_of(node: yaml.Node) -> int:
    """The end mark of a block is at the next key, after any comments on that."""
    if isinstance(node, yaml.CollectionNode) and not node.flow_style:
        return _end_of(node.value[-1] if isinstance(node, yaml.SequenceNode) else node.value[-1][1])
    return int(node.end_mark.index)
