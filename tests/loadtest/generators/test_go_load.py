"""How a failure of the Go generator is reported. A shell script stands in for the generator."""

import os
from types import SimpleNamespace

import pytest

from loadtest.generators import go_load
from loadtest.harness.launcher import Kind

pytestmark = pytest.mark.live

MESSAGE = r"put failed on kvorum: the generator exited with status 3\nconnection lost"


@pytest.fixture
def failing_load(tmp_path, monkeypatch):
    script = tmp_path / "generator"
    script.write_text('#!/bin/sh\necho $$ > "$0.pid"\necho ready\necho connection lost >&2\nexit 3\n')
    script.chmod(0o755)
    monkeypatch.setattr(go_load, "build", lambda: script)
    server = SimpleNamespace(name="m1", address="", kind=Kind.KVORUM, ready_count=lambda: 1, log_tail=lambda _: "")
    return go_load.GoLoad([server], SimpleNamespace(ca="", certificate="", key=""), keys=1, value_size=1)


@pytest.mark.parametrize("is_run", [True, False])
def test_failure_has_the_status_and_message_of_the_generator(failing_load, is_run):
    with pytest.raises(go_load.LoadFailed, match=MESSAGE), failing_load.prepared("put") as run:
        if is_run:
            run()


def test_error_of_the_caller_names_an_earlier_failure_of_the_generator(failing_load, tmp_path):
    with pytest.raises(TimeoutError, match=MESSAGE), failing_load.prepared("put"):
        os.waitid(os.P_PID, int((tmp_path / "generator.pid").read_text()), os.WEXITED | os.WNOWAIT)
        raise TimeoutError
