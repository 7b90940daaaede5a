"""`kvorumctl downgrade`, which `etcdctl` has since 3.6: so kvorum alone can be asked."""

from loadtest.harness.launcher import wait_until
from tests.kvorum.ctl.side_by_side import OURS, run
from tests.servers import start_kvorum


def test_one_is_looked_at_begun_and_called_off():
    with start_kvorum() as server:

        def cluster_version_is_known():
            return run(OURS, server, "downgrade validate 3.6").status == 0

        wait_until(cluster_version_is_known, "the version of the cluster")
        for line, out in (
            ("downgrade validate 3.6", "Downgrade validate success, cluster version 3.7\n"),
            ("downgrade enable 3.6", "Downgrade enable success, cluster version 3.7\n"),
        ):
            said = run(OURS, server, line)
            assert (said.status, said.out, said.error) == (0, out, ""), line
        said = run(OURS, server, "downgrade cancel")  # the cluster may have gone down by then
        assert said.status == 0 and said.out.startswith("Downgrade cancel success, cluster version 3."), said
        for line, error in (
            ("downgrade validate 3.5", "etcdserver: invalid downgrade target version"),
            ("downgrade enable", "TARGET_VERSION not provided"),
        ):
            said = run(OURS, server, line)
            assert said.status != 0 and error in said.error, said
