from contextlib import ExitStack

import pytest

from tests.kvorum.tools.replication.fleet import Cluster


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    with ExitStack() as stack:
        found = [Cluster(tmp_path_factory.mktemp("cluster"), number) for number in (1, 2, 3)]
        for cluster in found:
            stack.callback(cluster.shell.close)
        yield found
