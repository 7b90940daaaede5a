from contextlib import ExitStack

import pytest

from tests.kvorum.tools.replication.fleet import Cluster
from tests.memory_files import memory_directory, tmp_path

__all__ = ["tmp_path"]


@pytest.fixture(scope="module")
def clusters():
    with ExitStack() as stack:
        found = [Cluster(stack.enter_context(memory_directory()), number) for number in (1, 2, 3)]
        for cluster in found:
            stack.callback(cluster.shell.close)
        yield found
