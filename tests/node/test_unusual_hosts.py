"""A member on hosts with unusual paths and limits."""

import os
from pathlib import Path

import pytest

from kvorum import Client
from kvorum.base.runtime import fork
from loadtest.harness.replicas import tool_path
from tests.commands import TIMEOUTS, run
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S


def test_child_closes_descriptors_only_up_to_the_highest_open_one(monkeypatch):
    closed = []
    monkeypatch.setattr(os, "closerange", lambda first, end: closed.extend(range(first, end)))
    monkeypatch.setattr(Path, "iterdir", lambda path: [path / name for name in ("0", "12", "5")])
    fork._close_all_but({0, 1, 2, 5})
    assert closed == [3, 4, *range(6, 13)]


@pytest.mark.slow
@pytest.mark.live
def test_paths_that_are_not_utf8_serve_save_verify_and_restore(tmp_path):
    parent = tmp_path / os.fsdecode(b"caf\xe9")
    data, restored, file, value = parent / "data", parent / parent.name, parent / "saved.db", os.urandom(20_000)
    with start_kvorum({"data-dir": str(data)}) as member, Client(member.address, timeout=DEADLINE_S) as db:
        db.put("k", value)
        for arguments in (["defrag"], ["snapshot", "save", str(file)]):
            run([tool_path("kvorumctl"), f"--endpoints={member.address}", *TIMEOUTS, *arguments], errors="replace")
    for arguments in (["verify", str(data)], ["snapshot", "restore", str(file), f"--data-dir={restored}"]):
        run([tool_path("kvorumutl"), *arguments], errors="replace")
    with start_kvorum({"data-dir": str(restored)}) as member, Client(member.address, timeout=DEADLINE_S) as db:
        assert db.get("k").value == value
