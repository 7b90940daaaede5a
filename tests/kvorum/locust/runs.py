"""Runs `kvorumctl loadtest` in a process group of its own."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

from kvorum.locust import catalog
from loadtest.harness.launcher import wait_until
from loadtest.harness.replicas import tool_path

TIMEOUT_S = 120.0
PLANTED = Path(__file__).with_name("planted.py")
EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "locustfile.py"
OWN_KEYS = [b"loadtest/mine", b"other"]


@contextlib.contextmanager
def unchanged(db):
    """Checks that the block leaves a user's keys, lease and history as they were, and nothing of its own."""
    lease = db.grant_lease(3600)
    first = min(db.put(key, "mine", lease=lease).revision for key in OWN_KEYS)
    before = db.range(prefix="").items
    yield
    assert db.range(prefix="").items == before
    assert db.leases() == (lease,)
    assert db.get(OWN_KEYS[0], revision=first).value == b"mine"
    db.revoke_lease(lease)


class LoadTest:
    def __init__(self, folder, arguments, environment):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        with (folder / "output").open("w") as output:
            self.process = subprocess.Popen(
                [tool_path("kvorumctl"), "loadtest", *arguments],
                cwd=folder,
                env=os.environ | environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def output(self):
        return (self.folder / "output").read_text()

    def await_stage(self, number=1):
        def is_reached():
            return self.output.count("stage reached") >= number

        wait_until(lambda: is_reached() or self.process.poll() is not None, "the statistics", TIMEOUT_S)
        assert is_reached(), self.output

    def expect_status(self, status):
        assert self.process.wait(TIMEOUT_S) == status, self.output
        assert "Traceback" not in self.output, self.output

    @property
    def figures(self):
        return json.loads((self.folder / "results.json").read_text())

    @property
    def rows(self):
        return {row["name"]: row for row in self.figures["operations"]}

    @property
    def errors(self):
        return "\n".join(error["error"] for error in self.figures["errors"])


@contextlib.contextmanager
def command(folder, *arguments, environment=None):
    test = LoadTest(folder, arguments, environment or {})
    try:
        yield test
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(test.process.pid, signal.SIGKILL)
        test.process.wait()


def running(folder, scenario, *options, until=(), faults=(), quits=True):
    """Runs until the rows have the counts in `until`, where "failures" stands for those of all rows. A list of such
    conditions is a sequence of stages."""
    locustfile = scenario if isinstance(scenario, Path) else Path(catalog.__file__).parent / f"scenarios/{scenario}.py"
    stages = [until] if isinstance(until, dict) else until
    config = {"locustfile": str(locustfile), "stages": stages, "faults": faults, "quits": quits}
    defaults = [] if "--worker" in options else ["--users=4", "--duration=1h", "--figures=results.json"]
    if defaults:
        defaults.append("--min-rate=0")  # a busy machine must not fail the run
    return command(folder, str(PLANTED), *defaults, *options, environment={"PLANTED": json.dumps(config)})
