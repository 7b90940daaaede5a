"""Parses a YAML configuration file into the syntax tree of `document.py`.

Import it lazily: the YAML library costs 18 ms and 2 MiB.
"""

import json
from typing import Final

from yaml.error import MarkedYAMLError, YAMLError
from yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from yaml.reader import ReaderError

from kvorum.base.yaml_loader import TabLoader
from kvorum.node.flags.document import ConfigSyntaxError, Scalar, Section, Sequence, Value

NULLS: Final = frozenset(("", "~", "null", "Null", "NULL"))
_NO_BREAK_SPACE: Final = "\u00a0"
_MERGE: Final = "tag:yaml.org,2002:merge"


def read_yaml(data: bytes) -> Value:
    """The file's only document; None if it is empty. Raises ConfigSyntaxError."""
    text = decode_yaml(data)
    try:
        loader = TabLoader(text)
        documents = []
        while loader.check_node():
            documents.append(_convert_node(loader.get_node()))
    except ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ConfigSyntaxError(f"line {line}: control character #x{ord(text[error.position]):02x}") from None
    except MarkedYAMLError as error:
        raise ConfigSyntaxError(_describe_error(error, text)) from None
    except (YAMLError, RecursionError) as error:
        raise ConfigSyntaxError(" ".join(str(error).split())) from None
    non_empty = [document for document in documents if document is not None]
    if len(non_empty) > 1:
        raise ConfigSyntaxError("there is more than one document")
    return non_empty[0] if non_empty else None


def decode_yaml(data: bytes) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32, which YAML detects as JSON does. Raises ConfigSyntaxError."""
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problem = f"byte 0x{error.object[error.start]:02x} is not {error.encoding.upper()}"
        raise ConfigSyntaxError(f"line {line}: {problem}; save the file as UTF-8") from None


def _describe_error(error: MarkedYAMLError, text: str) -> str:
    mark = error.problem_mark or error.context_mark
    line = f"line {mark.line + 1}: " if mark is not None else ""
    problem = " ".join((error.problem or error.context or "no YAML").split())
    if problem.startswith("found undefined alias"):  # the name may be a password that starts with an asterisk
        problem = "found undefined alias; quote a value that starts with *"
    if "'\\t'" in problem:
        problem += "; indent with spaces, not tabs"
    before, blank, _ = text.partition(_NO_BREAK_SPACE)
    if blank:  # often pasted from a web page, and looks like a space
        problem += f"; there is a no-break space on line {before.count(chr(10)) + 1}"
    return line + problem


def _convert_node(node: Node | None) -> Value:
    if isinstance(node, ScalarNode):
        quoted = node.style is not None
        return None if not quoted and node.value in NULLS else Scalar(node.value, quoted)
    if isinstance(node, SequenceNode):
        return Sequence(tuple(map(_convert_node, node.value)))
    if isinstance(node, MappingNode):
        return Section(_mapping_entries(node))
    return None


def _mapping_entries(node: MappingNode) -> tuple[tuple[str, Value], ...]:
    """The entries of a mapping. Merged entries (`<<`) come first, unless overridden."""
    explicit: list[tuple[str, Value]] = []
    merged: dict[str, Value] = {}
    for key, value in node.value:
        if not isinstance(key, ScalarNode):
            raise MarkedYAMLError(problem="a key is not a string", problem_mark=key.start_mark)
        if key.tag == _MERGE:
            for other in value.value if isinstance(value, SequenceNode) else (value,):
                if isinstance(other, MappingNode):
                    merged = dict(_mapping_entries(other)) | merged
        else:
            explicit.append((key.value, _convert_node(value)))
    keys = {key for key, _ in explicit}
    return (*((key, value) for key, value in merged.items() if key not in keys), *explicit)
