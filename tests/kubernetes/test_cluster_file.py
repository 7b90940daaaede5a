"""The chart's value `apply` on a real cluster: `make test-kubernetes`."""

import json

import pytest
import yaml

from tests.kubernetes.release import IMAGE, CommandFailed, namespace

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.skipif(not IMAGE, reason="run by `make test-kubernetes`")]

FILE = {
    "quota": "8GiB",
    "roles": {"agent": [{"readwrite": "/agents/{user}/", "prefix": True, "per-user": True}]},
    "users": {"agent-*": {"pattern": True, "roles": ["agent"]}},
    "keyspaces": {"shop": {"quota": 1 << 30, "auto-compaction-retention": "8h"}},
}


def test_install_upgrade_and_rollback_apply_the_file_without_a_restart(request):
    def exported():
        return yaml.safe_load(release.ctl("cluster", "export", pod="db-0"))

    def pod_ids():
        return [pod["metadata"]["uid"] for pod in release.pods().values()]

    with namespace(lambda: request.session.testsfailed) as release:
        release.values |= {"auth": {"enabled": True}, "apply": {"file": FILE}}
        release.install("--wait")
        state, pods = exported(), pod_ids()
        assert (state["quota"], state["roles"]["agent"]) == ("8GiB", FILE["roles"]["agent"])
        assert state["keyspaces"]["shop"]["quota"] == "1GiB"

        release.upgrade("--wait", apply={"file": "auto-compaction-retention: 1h\nusers: {}", "args": ["--prune"]})
        state = exported()
        assert (state["auto-compaction-retention"], list(state["users"])) == ("1h", ["root"])
        status = json.loads(release.ctl("cluster", "status", "--write-out=json", pod="db-0"))
        assert not status["problems"], "the chart's default retention does not override the cluster's"

        with pytest.raises(CommandFailed):
            release.upgrade(apply={"file": "users: {}\nqouta: 1GiB"})
        assert 'line 2: unknown key "qouta"' in release.kubectl("logs", "job/db-apply")

        release.helm("rollback", "db", "1", "--wait")
        assert "agent-*" in exported()["users"] and pod_ids() == pods
