"""`kvorumctl downgrade`. etcdctl has it only since 3.6, so there is no comparison with etcd."""

import pytest

from loadtest.harness.launcher import wait_until
from tests.kvorum.ctl.side_by_side import KVORUMCTL, run
from tests.servers import start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_downgrade_is_validated_enabled_and_canceled():
    with start_kvorum() as server:

        def cluster_version_is_known():
            return run(KVORUMCTL, server, "downgrade validate 3.6").status == 0

        wait_until(cluster_version_is_known, "the version of the cluster")
        for line, out in (
            ("downgrade validate 3.6", "Downgrade validate success, cluster version 3.7\n"),
            ("downgrade enable 3.6", "Downgrade enable success, cluster version 3.7\n"),
        ):
            result = run(KVORUMCTL, server, line)
            assert (result.status, result.out, result.error) == (0, out, ""), line
        result = run(KVORUMCTL, server, "downgrade cancel")  # the cluster may already be downgraded
        assert result.status == 0 and result.out.startswith("Downgrade cancel success, cluster version 3."), result
        for line, error in (
            ("downgrade validate 3.5", "etcdserver: invalid downgrade target version"),
            ("downgrade enable", "TARGET_VERSION not provided"),
        ):
            result = run(KVORUMCTL, server, line)
            assert result.status != 0 and error in result.error, result
