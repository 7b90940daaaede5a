"""The fleet benchmark's verdicts, with a scripted generator instead of the Go agents."""

import sys

import pytest

from loadtest.fleet.agents import AGENTS_PER_PROCESS, COUNTS, TIMINGS, running_agents
from loadtest.fleet.run import check_events
from loadtest.generators import go_load
from loadtest.harness.launcher import Kind

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture
def two_generators(tmp_path, monkeypatch):
    """Agents whose second generator reports `results`; all other processes report zeros."""

    def start(**results):
        zeros = dict.fromkeys((*COUNTS, *TIMINGS, "behind"), 0)
        script = tmp_path / "fleet"
        script.write_text(
            f"#!{sys.executable} -S\nimport json, sys\nfor _ in sys.stdin:\n"
            f"    print(json.dumps({zeros | results} if '-agents=1' in sys.argv else {zeros}), flush=True)\n"
        )
        script.chmod(0o700)
        monkeypatch.setattr(go_load, "build", lambda _package: script)
        return running_agents(AGENTS_PER_PROCESS + 1, [], [], {})

    return start


def test_agent_without_the_last_write_fails_the_run(two_generators):
    with two_generators(behind=1) as agents, pytest.raises(go_load.LoadFailed, match="1 agents lack writes"):
        agents.await_writes()


@pytest.mark.parametrize(("count", "message"), [("wrong_events", "out of sequence"), ("relists", "skipped events")])
def test_skipped_event_in_any_generator_fails_the_run(two_generators, count, message):
    with two_generators(**{count: 1}) as agents, pytest.raises(go_load.LoadFailed, match=message):
        check_events(Kind.KVORUM, agents.report())
