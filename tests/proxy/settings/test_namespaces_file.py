"""Parsing and validation of the namespaces file."""

import pytest

from kvorum.proxy.settings.namespaces_file import (
    Account,
    Limits,
    NamespacesFile,
    NamespacesFileError,
    TenantEntry,
    parse_namespaces_file,
)

ALPHA = """
tenants:
  - name: alpha
    namespace: alpha/
    users: [alice]
"""


def parse(text: str) -> NamespacesFile:
    return parse_namespaces_file(text, "tenants.yaml")


def parse_error(text: str) -> str:
    with pytest.raises(NamespacesFileError) as raised:
        parse(text)
    return str(raised.value)


def test_all_supported_fields_are_parsed() -> None:
    file = parse(
        """
reader: {user: counter, password: ""}
tenants:
  - name: alpha
    namespace: alpha/
    users: [alice, "123"]
    common_names: [alpha-client]
    authorities: ["Alpha.Example.com:2379"]
    limits: {requests_per_second: 0.5, watches: 0, keys: 10, bytes: 0x10}
  - name: rest
    namespace: !!binary /////w==
    default: true
"""
    )
    assert file == NamespacesFile(
        (
            TenantEntry(
                name="alpha",
                namespace=b"alpha/",
                users=("alice", "123"),
                common_names=("alpha-client",),
                authorities=("alpha.example.com:2379",),
                limits=Limits(0.5, 0, 10, 16),
            ),
            TenantEntry(name="rest", namespace=b"\xff\xff\xff\xff", default=True),
        ),
        Account("counter", ""),
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "tenants.yaml: the file is empty"),
        ("tenants: [", "tenants.yaml:1: invalid YAML: "),
        ("a: &x [*x", "tenants.yaml:1: invalid YAML: "),
        ("\x00", "tenants.yaml: invalid YAML: "),
        pytest.param("- " * 5000, "tenants.yaml: invalid YAML: nested too deeply", id="deeply nested"),
        ('tenants: [{name: a, namespace: "\\ud800", default: true}]', "tenants[0].namespace: must be a string"),
        ('tenants: [{name: "\\udfff", namespace: a, default: true}]', "tenants[0].name: must be a string"),
        ("- a", "tenants.yaml:1: must be a mapping, not a list"),
        ("reader: {user: a, password: b}", 'tenants.yaml:1: the field "tenants" is missing'),
        ("tenants: []", "tenants.yaml:1: tenants: has no tenant"),
        ("tenants: {}", "tenants.yaml:1: tenants: must be a list, not a mapping"),
        (ALPHA + "tenant: 1", 'tenants.yaml:6: unknown field "tenant"; expected one of tenants, reader'),
        (ALPHA + "tenants: []", 'tenants.yaml:6: the field "tenants" is given twice'),
        (ALPHA + "reader: {user: a}", 'tenants.yaml:6: reader: the field "password" is missing'),
        (
            ALPHA + "    colour: red",
            'tenants.yaml:6: tenants[0]: unknown field "colour"; expected one of name, namespace, ',
        ),
        (ALPHA + "    limits: {key: 1}", 'tenants.yaml:6: tenants[0].limits: unknown field "key"; expected one of '),
        (ALPHA + "    limits: {keys: -1}", "tenants.yaml:6: tenants[0].limits.keys: must be a non-negative integer"),
        (
            ALPHA + "    limits:\n      keys: 1.5",
            "tenants.yaml:7: tenants[0].limits.keys: must be a non-negative integer",
        ),
        (
            ALPHA + "    limits: {bytes: 10M}",
            'tenants[0].limits.bytes: must be a size such as 4096, 500kB or 64MiB, not "10M"',
        ),
        (ALPHA + "    limits: {watches: true}", "tenants[0].limits.watches: must be a non-negative integer"),
        (ALPHA + "    limits: {requests_per_second: 0}", 'requests_per_second: must be a number above 0, not "0"'),
        (ALPHA + "    limits: {requests_per_second: .inf}", "requests_per_second: must be a number above 0"),
        (ALPHA + "    limits: {requests_per_second: .nan}", "requests_per_second: must be a number above 0"),
        (ALPHA + "    default: maybe", 'tenants.yaml:6: tenants[0].default: must be true or false, not "maybe"'),
        (ALPHA + "    common_names: [1]", 'tenants[0].common_names[0]: must be a string, not "1"; quote it'),
        (ALPHA + "    common_names: x", 'tenants[0].common_names: must be a list, not "x"'),
        (ALPHA + "    common_names: ['']", "tenants[0].common_names[0]: must not be empty"),
        ("tenants: [{name: a, namespace: ''}]", "tenants[0]: no client maps to this tenant"),
        ("tenants: [{name: a, namespace: '', default: true}]", "tenants[0].namespace: must not be empty"),
        ("tenants: [{name: a, namespace: 7, default: true}]", 'tenants[0].namespace: must be a string, not "7"'),
        ("tenants: [{namespace: a, default: true}]", 'tenants[0]: the field "name" is missing'),
        (
            ALPHA + "  - {name: alpha, namespace: b/, users: [bob]}",
            'tenants.yaml:6: tenants[1].name: "alpha" is already tenants[0] "alpha"',
        ),
        (
            ALPHA + "  - {name: beta, namespace: b/, users: [bob, alice]}",
            'tenants.yaml:6: tenants[1].users: "alice" is already tenants[0] "alpha"',
        ),
        (
            "tenants: [{name: a, namespace: a, default: true}, {name: b, namespace: b, default: true}]",
            'tenants[1].default: the default is already tenants[0] "a"',
        ),
    ],
)
def test_validation_error_names_line_and_field(text: str, message: str) -> None:
    assert message in parse_error(text)


@pytest.mark.parametrize("namespace", ["alpha/", "alpha", "alpha/x", "a"])
def test_overlapping_namespaces_are_rejected(namespace: str) -> None:

    message = parse_error(ALPHA + f"  - {{name: beta, namespace: {namespace}, users: [bob]}}")
    assert message.startswith("tenants.yaml:6: tenants[1].namespace: ")
    assert "overlaps the namespace b'alpha/' of tenants[0] \"alpha\"" in message


def test_adjacent_namespaces_are_accepted() -> None:
    assert len(parse(ALPHA + "  - {name: beta, namespace: alpha0, users: [bob]}").tenants) == 2


@pytest.mark.parametrize("name", ["bytes", "write_bytes_per_second", "read_bytes_per_second"])
def test_sizes_may_have_units(name: str) -> None:
    sizes = {"64MiB": 64 << 20, "64 mib": 64 << 20, "64Mi": 64 << 20, "1.5GiB": 3 << 29, "1.1kB": 1100, "7B": 7, "7": 7}
    for text, size_bytes in sizes.items():
        assert getattr(parse(f"{ALPHA}    limits: {{{name}: {text}}}").tenants[0].limits, name) == size_bytes


@pytest.mark.parametrize("text", ["0", "0MiB", "-1MiB", "1,5MiB", "MiB", "1Mbit", "9999999999TiB", "1.5", "[1]", ""])
def test_a_bad_byte_rate_is_rejected(text: str) -> None:
    message = parse_error(f"{ALPHA}    limits:\n      read_bytes_per_second: {text}")
    assert message.startswith("tenants.yaml:7: tenants[0].limits.read_bytes_per_second: ")


def test_numbers_may_be_quoted() -> None:
    (tenant,) = parse(ALPHA + '    limits: {requests_per_second: "0.5", leases: "10", bytes: "4096"}').tenants
    assert tenant.limits == Limits(requests_per_second=0.5, leases=10, bytes=4096)


def test_error_points_out_no_break_space() -> None:
    assert "no-break space" in parse_error(ALPHA.replace("name: ", "name:\xa0"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_tab_after_a_value_is_accepted(encoding: str) -> None:
    with_tab = ALPHA.replace("[alice]", "[alice]\t# the owner").replace("name: alpha", "name: alpha\t")
    assert parse_namespaces_file(with_tab.encode(encoding), "file") == parse_namespaces_file(ALPHA, "file")
