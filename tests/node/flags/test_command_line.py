"""Repeated flags, and sizes with a unit."""

import pytest

from kvorum.node.flags.checks import CheckFailed
from kvorum.node.flags.command_line import UsageError, read_command_line
from kvorum.node.flags.config_file import read_config_file


@pytest.mark.parametrize(
    ("name", "expected"), [("join", ("a", "b", "c")), ("certificate-hosts", ("a", "b", "c")), ("cors", ("c",))]
)
def test_repeated_list_keeps_all_values_unless_it_is_etcds(name, expected):
    texts = {}
    assert read_command_line([f"--{name}=a,b", f"--{name}", "c"], texts).flags[name] == expected
    assert texts[name] == ",".join(expected)


@pytest.mark.parametrize("name", ["quota-backend-bytes", "max-request-bytes"])
def test_error_for_a_size_with_a_unit_shows_the_number(name):
    with pytest.raises(UsageError, match="number of bytes, 8589934592"):
        read_command_line([f"--{name}=8GiB"])
    with pytest.raises(CheckFailed, match="number of bytes, 8589934592"):
        read_config_file("", lambda _path: f"{name}: 8GiB".encode())
