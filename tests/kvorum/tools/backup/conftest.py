import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kvorum.tools.replication.fleet import Cluster


@pytest.fixture
def new_cluster(tmp_path):
    with ExitStack() as stack:

        def create(cluster_id):
            cluster = Cluster(Path(tempfile.mkdtemp(dir=tmp_path)), cluster_id)
            stack.callback(cluster.shell.close)
            return cluster

        yield create
