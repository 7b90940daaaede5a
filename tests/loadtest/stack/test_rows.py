"""The short form of `make stack`. It asserts losses, not pauses."""

import subprocess
import sys

import pytest

from loadtest.generators import go_load
from loadtest.harness.network import ISOLATE, unavailable_reason
from loadtest.stack import __main__ as stack
from loadtest.stack.row import Result

PARTITION = """
import pathlib, subprocess, sys
from loadtest.harness.network import Network

def dial(source, target):
    code = f"import socket; socket.create_connection(('{target.ip}', 1), 0.5)"
    error = subprocess.run([*source.enter, sys.executable, "-S", "-c", code], capture_output=True, text=True).stderr
    print(error.splitlines()[-1].partition(":")[0])

network = Network(pathlib.Path(sys.argv[1]))
a, b, c = (network.add_host() for _ in range(3))
with network.partition(a, [b]):
    dial(a, b), dial(b, a), dial(a, c)
dial(a, b)
"""


@pytest.fixture
def namespaces():
    if reason := unavailable_reason():
        pytest.skip(reason)


@pytest.mark.root
@pytest.mark.full
@pytest.mark.live
@pytest.mark.usefixtures("namespaces")
def test_partition_is_silent_and_affects_only_its_hosts(tmp_path):
    errors = subprocess.check_output([*ISOLATE, sys.executable, "-c", PARTITION, str(tmp_path)], text=True).split()
    assert errors == ["TimeoutError", "TimeoutError", "ConnectionRefusedError", "ConnectionRefusedError"]


@pytest.mark.root
@pytest.mark.full
@pytest.mark.timed
@pytest.mark.parametrize(
    "row", ["roll-proxies", "hang-proxy", "cut-leader", "cut-proxy-from-members", "drain-site-proxy"]
)
@pytest.mark.usefixtures("namespaces")
def test_single_fault_causes_no_loss(row, tmp_path, monkeypatch, has_go_modules):
    monkeypatch.setattr(stack, "has_go", lambda: has_go_modules)
    assert stack.run_rows([row, f"--logs={tmp_path}"]) == 0, (tmp_path / row / "row.log").read_text()


@pytest.mark.parametrize(
    ("losses", "text", "status"), [({}, "none", 0), ({"leases lost": 2}, "leases lost: 2", 1), (None, "no result", 1)]
)
def test_loss_or_error_in_a_row_fails_the_run_but_not_the_next_row(monkeypatch, capsys, losses, text, status):
    def run_row(fault, *_):
        if fault == "control":
            return Result(0.2, 0.3, 0, {})
        if losses is None:
            raise go_load.LoadFailed("a server did not start")
        return Result(60, 60, 5, losses)

    monkeypatch.setattr(stack, "run_row", run_row)
    monkeypatch.setattr(stack, "has_go", lambda: False)
    monkeypatch.setattr(stack, "unavailable_reason", lambda: None)
    assert stack.run_rows(["kill-proxy", "control"]) == status
    assert capsys.readouterr().out.endswith(f"| {text} |\n| `control` | 0.2 | 0.3 | 0 | none |\n")


def test_unknown_row_is_rejected_with_the_known_ones(capsys):
    with pytest.raises(SystemExit, match="2"):
        stack.run_rows(["hang-gateway"])
    assert "hang-proxy" in capsys.readouterr().err
