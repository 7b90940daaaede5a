"""The programs in docs/examples, run as a user runs them."""

import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from kvorum import Client
from loadtest.harness.launcher import wait_until
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"


@contextmanager
def example(server, name, *arguments):
    """Yields a function that waits until the output contains a text. Ctrl-C must stop the program cleanly."""
    command = [sys.executable, EXAMPLES / f"{name}.py", f"--endpoints={server.address}", *arguments]
    with NamedTemporaryFile() as output, subprocess.Popen(command, stdout=output) as process:
        try:
            yield lambda text: wait_until(lambda: text in Path(output.name).read_text(), text)
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE_S) == 0
        finally:
            process.kill()


def test_service_registry_example_registers_again_after_losing_its_lease(kvorum_server):
    with Client(kvorum_server.address) as db, example(kvorum_server, "service_registry") as discovered:
        db.delete(prefix="web/")
        discovered("{}")
        with example(kvorum_server, "service_registry", "--ttl=4", "--register", "one", "a:80") as printed:
            printed("registered")
            db.revoke_lease(db.get("web/one").lease)
            discovered("{'one': 'a:80'}\n{}\n{'one': 'a:80'}")
        discovered("{'one': 'a:80'}\n{}\n" * 2)


def test_leader_election_example_replaces_deposed_leader_which_campaigns_again(kvorum_server):
    with Client(kvorum_server.address) as db:
        db.delete(prefix="scheduler/")
        db.put("jobs/last-run-by", "")
        with example(kvorum_server, "leader_election", "a") as first:
            first("a leads")
            with example(kvorum_server, "leader_election", "b"):
                wait_until(lambda: db.count(prefix="scheduler/") == 2, "both candidates")
                db.revoke_lease(db.leader("scheduler").lease)
                wait_until(lambda: db.get("jobs/last-run-by").text == "b", "the successor")
            wait_until(lambda: db.get("jobs/last-run-by").text == "a", "the first one again")


def test_live_configuration_example_follows_puts_and_deletes(kvorum_server):
    with Client(kvorum_server.address) as db, example(kvorum_server, "live_configuration") as printed:
        printed("safe")
        db.put("config/mode", "fast")
        printed("fast")
        db.delete("config/mode")
        printed("{'mode': 'fast'}\n{'mode': 'safe'}")


def test_fleet_agent_registers_again_after_losing_its_lease(kvorum_server):
    """The test of the deployment page runs it with its certificates."""
    code = re.search("```python\n(.*?)```", (EXAMPLES.parent / "fleets.md").read_text(), re.DOTALL)[1]
    code = re.sub(r"TLS\(.*", "None", code).replace("127.0.0.1:23790", kvorum_server.address).replace("ttl=60", "ttl=4")
    key = "/agents/agent-7/state"
    with Client(kvorum_server.address) as db, NamedTemporaryFile() as output:
        with subprocess.Popen([sys.executable, "-c", code], stdout=output) as agent:
            try:
                wait_until(lambda: db.get(key), "the agent's key")
                db.revoke_lease(db.get(key).lease)
                wait_until(lambda: db.get(key), "its key again")
                db.put("/config/mode", "slow")
                wait_until(lambda: "slow" in Path(output.name).read_text(), "the new configuration")
            finally:
                agent.kill()
        db.revoke_lease(db.get(key).lease)
