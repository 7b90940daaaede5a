"""The generated messages are the v3 wire API, and what is committed is what proto/ generates."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor

from kvorum.base.protocol import methods
from ops.messages import PLAIN_SCHEMA, generate
from tests.kvorum.api_table import ENUMS, MESSAGES, METHODS

ROOT = Path(__file__).parents[2]
API_FILES = ("auth", "election", "health", "lock", "mvcc", "rpc")
FILES: list[Any] = [import_module(f"kvorum.pb.{name}_pb2").DESCRIPTOR for name in API_FILES]
PROTO_FILES = sorted(path.relative_to(ROOT / "proto") for path in (ROOT / "proto").rglob("*.proto"))

STREAMING = {"unary": (False, False), "server": (False, True), "client": (True, False), "bidi": (True, True)}
SCALARS = {
    name.removeprefix("TYPE_").lower(): number
    for name, number in vars(FieldDescriptor).items()
    if name.startswith("TYPE_") and isinstance(number, int)
}


def messages() -> Iterator[Any]:
    pending = [message for file in FILES for message in file.message_types_by_name.values()]
    while pending:
        message = pending.pop()
        yield message
        pending += message.nested_types


def enums() -> Iterator[Any]:
    for file in FILES:
        yield from file.enum_types_by_name.values()
    for message in messages():
        yield from message.enum_types


def type_name(field: Any) -> str:
    if field.message_type is not None:
        name = field.message_type.name
    elif field.enum_type is not None:
        name = field.enum_type.name
    else:
        (name,) = [scalar for scalar, number in SCALARS.items() if number == field.type]
    return f"repeated {name}" if field.is_repeated else name


def expected_fields() -> dict[str, list[str]]:
    expected: dict[str, list[str]] = {}
    for line in MESSAGES.strip().splitlines():
        if line.startswith("  "):
            expected[list(expected)[-1]].append(line.strip())
        else:
            expected[line] = []
    return expected


def expected_methods() -> Iterator[tuple[str, list[str]]]:
    service = ""
    for line in METHODS.strip().splitlines():
        if line.startswith("  "):
            yield service, line.split()
        else:
            service = line


def test_generated_rpc_methods_match_the_etcd_v3_api() -> None:
    expected = {}
    for service, (method, request, reply, kind, *_) in expected_methods():
        expected[service, method] = (request, reply, STREAMING[kind])
    assert len(expected) == 51
    assert expected == {
        (service.full_name, method.name): (
            method.input_type.name,
            method.output_type.name,
            (method.client_streaming, method.server_streaming),
        )
        for file in FILES
        for service in file.services_by_name.values()
        for method in service.methods
    }


def test_json_gateway_paths_match_the_etcd_v3_api() -> None:
    expected = {}
    for service, (method, _, _, _, *http_paths) in expected_methods():
        for http_path in http_paths:
            expected[http_path] = f"/{service}/{method}"
    assert expected == methods.JSON_PATHS


def test_rpc_table_lists_every_unary_and_streaming_method() -> None:
    kinds = {f"/{service}/{method}": kind for service, (method, _, _, kind, *_) in expected_methods()}
    kinds["/kvorum.Storage/Usage"] = "unary"
    for name in ("UserAddPattern", "UserAddWithRoles", "RoleGrantPerUser", "RoleRevokePerUser"):
        kinds[f"/kvorum.Identity/{name}"] = "unary"
    assert sorted(methods.UNARY) == sorted(path for path, kind in kinds.items() if kind == "unary")
    assert sorted(methods.STREAMING) == sorted(path for path, kind in kinds.items() if kind != "unary")


def test_generated_message_names_match_the_etcd_v3_api() -> None:
    assert {message.full_name for message in messages()} == expected_fields().keys()


@pytest.mark.parametrize(("name", "fields"), expected_fields().items(), ids=expected_fields())
def test_message_field_numbers_names_and_types_match_the_etcd_v3_api(name: str, fields: list[str]) -> None:
    (message,) = [message for message in messages() if message.full_name == name]
    assert sorted(fields) == sorted(
        f"{field.number} {field.name} {type_name(field)}"
        + (f" oneof {field.containing_oneof.name}" if field.containing_oneof else "")
        for field in message.fields
    )
    assert not message.extension_ranges


def test_generated_enum_values_match_the_etcd_v3_api() -> None:
    expected = {line.split()[0]: line.split()[1:] for line in ENUMS.strip().splitlines()}
    found = {enum.full_name: [f"{value.name}={value.number}" for value in enum.values] for enum in enums()}
    assert {name: sorted(values) for name, values in found.items()} == {
        name: sorted(values) for name, values in expected.items()
    }


def test_unqualified_message_and_enum_names_are_unique() -> None:
    names = [kind.name for kind in (*messages(), *enums())]
    assert len(names) == len(set(names))


def test_protobuf_json_names_are_default_camel_case() -> None:
    for message in messages():
        for field in message.fields:
            head, *rest = field.name.split("_")
            assert field.json_name == head + "".join(word[:1].upper() + word[1:] for word in rest)


@pytest.mark.slow
def test_committed_protobuf_code_is_up_to_date(tmp_path: Path) -> None:
    assert PROTO_FILES
    (tmp_path / "kvorum" / "pb").mkdir(parents=True)
    generate(tmp_path)
    fresh = {path.relative_to(tmp_path): path.read_text() for path in tmp_path.rglob("*_pb2.py*")}
    committed = {
        path.relative_to(ROOT): path.read_text() for path in (ROOT / "kvorum").rglob("*_pb2.py*") if path.is_file()
    }
    committed = {path: text for path, text in committed.items() if path.suffix in (".py", ".pyi")}
    assert len(fresh) == 2 * len(PROTO_FILES)
    assert fresh == committed
    assert (tmp_path / PLAIN_SCHEMA).read_text() == (ROOT / PLAIN_SCHEMA).read_text()
