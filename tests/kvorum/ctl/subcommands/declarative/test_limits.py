"""A dry run rejects what a server's limit would, and the largest file that it passes can be applied."""

import json

import pytest

from kvorum.base.protocol.limits import MAX_KEYSPACES, MAX_NAME_BYTES
from kvorum.ctl.subcommands.declarative import limits
from kvorum.ctl.subcommands.declarative.model import InvalidFile
from kvorum.node.apply.machine import named
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.ctl.subcommands.declarative.plans import keyspace, plan
from tests.kvorum.ctl.subcommands.declarative.states import EMPTY
from tests.servers import start_in_process

REQUEST_BYTES = 10_000
TENANT = "--keyspace=shop"


def quoted_key(name, value):
    return f"? {json.dumps(name)}\n  : {value}"  # A plain key of YAML has at most 1024 characters.


CASES = {
    "user name": ("", MAX_NAME_BYTES, lambda size: f"users:\n  {quoted_key('u' * size, '{}')}"),
    "pattern": ("", MAX_NAME_BYTES, lambda size: f"users:\n  {quoted_key('é' * (size // 2) + '*', '{pattern: true}')}"),
    "role name": ("", REQUEST_BYTES, lambda size: f"roles:\n  {quoted_key('r' * size, '[]')}"),
    "tenant's role name": (TENANT, MAX_NAME_BYTES, lambda size: f"roles:\n  {quoted_key('r' * size, '[]')}"),
    "permission": ("", REQUEST_BYTES, lambda size: f"roles: {{r: [{{write: {'k' * size}, prefix: true}}]}}"),
    "tenant's permission": (TENANT, REQUEST_BYTES, lambda size: f"roles: {{r: [{{write: {'k' * size}}}]}}"),
    "identities": (
        "",
        64,
        lambda size: json.dumps({"keyspaces": {"new": {"common-name": [f"{n:0250}" for n in range(size)]}}}),
    ),
    "keyspaces": ("", 9, lambda size: json.dumps({"keyspaces": {f"k{n}": {} for n in range(size)}})),
    "tenant's users": (
        TENANT,
        60,
        lambda size: json.dumps(
            {
                "roles": {f"r{n}": [{"readwrite": "k" * 99, "prefix": True}] for n in range(size)},
                "users": {f"u{n}": {"roles": [f"r{n}"]} for n in range(size)},
            }
        ),
    ),
}


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("case", CASES)
def test_largest_file_that_passes_the_dry_run_is_applied(case, tmp_path, monkeypatch):
    flags, limit, text_of = CASES[case]
    for module in (named, limits):
        monkeypatch.setattr(module, "MAX_KEYSPACES", 8)
        monkeypatch.setattr(module, "MAX_USERS_BYTES", 40_000)
    with start_in_process({"bcrypt-cost": "4", "max-request-bytes": str(REQUEST_BYTES)}) as server:
        assert ctl(server, "keyspace create shop").status == 0

        def apply(size, options=""):
            (tmp_path / "file").write_text(text_of(size))
            return ctl(server, f"{flags} cluster apply -f {tmp_path}/file {options}")

        passed = 1
        rejected = limit + 1
        result = apply(rejected, "--dry-run")
        assert result.status == 128 and "file, line " in result.errors
        while rejected - passed > 1:
            size = (passed + rejected) // 2
            passed, rejected = (size, rejected) if apply(size, "--dry-run").status == 0 else (passed, size)
        result = apply(passed)
        assert result.status == 0, result.errors
        assert passed > 0.4 * limit


def test_tombstones_count_toward_the_limit_of_keyspaces():
    state = EMPTY._replace(keyspaces=[keyspace(f"k{n}", "moved") for n in range(MAX_KEYSPACES)])
    with pytest.raises(InvalidFile, match=f"at most {MAX_KEYSPACES} keyspaces"):
        plan("keyspaces: {new: }", state)
