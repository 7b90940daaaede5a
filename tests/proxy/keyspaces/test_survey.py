"""How long a starting proxy waits for an endpoint that does not respond."""

import asyncio

import pytest

from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.upstream import DialOptions
from kvorum.errors import Code
from kvorum.proxy.keyspaces.survey import TIMEOUT_S, EndpointSurvey
from tests import virtual_time
from tests.proxy.fake_member import LIMITS


async def skip(seconds):
    for _ in range(4 * seconds):
        virtual_time.clock.advance(0.25)
        for _ in range(3):
            await asyncio.sleep(virtual_time.TICK_S)


@pytest.mark.parametrize(
    ("clusters", "is_quick"),
    [("11?", True), ("1111?", True), ("11122?", True), ("1?", False), ("111?", False), ("11??", False)],
)
def test_survey_waits_only_for_an_endpoint_that_may_be_another_cluster(clusters, is_quick):
    cluster_of = {Endpoint(f"member{index}.test:1", None): id_ for index, id_ in enumerate(clusters)}

    class Survey(EndpointSurvey):
        async def _identify(self, upstream, endpoint):
            if cluster_of[endpoint] == "?":
                await asyncio.sleep(TIMEOUT_S)
                return Code.DEADLINE_EXCEEDED
            self._ids[endpoint] = int(cluster_of[endpoint])
            return Code.OK

    async def scenario():
        reports = []
        survey = Survey(list(cluster_of), DialOptions(LIMITS), lambda: reports.append(survey.is_settled))
        task = asyncio.create_task(survey.run())
        await skip(1)
        assert any(reports) == is_quick
        await skip(12)
        assert reports[-1] and not survey.is_complete
        task.cancel()
        await asyncio.wait([task])

    virtual_time.run(scenario, "uvloop")
