"""Follows docs/kubernetes-tenants.md, with a real kube-apiserver for each tenant."""

import json
import re
from urllib.error import HTTPError

import pytest
import yaml

from tests.docs.citations import ROOT
from tests.identities.site import Site
from tests.kvorum.ctl.sessions import Shell
from tests.ops.config_maps import CONFIG_MAPS, resource_versions
from tests.ops.control_plane import MISSING, running_control_plane
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.live,
    pytest.mark.full,
    pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}"),
]


def rejection_of(plane, name):
    """Creates a ConfigMap, and returns the error's text, if any."""
    try:
        plane.request(CONFIG_MAPS, {"metadata": {"name": name}, "data": {"a": "b"}}).close()
    except HTTPError as error:
        with error:
            return error.read().decode()
    return ""


def test_api_servers_of_the_page_are_isolated_and_a_new_quota_needs_no_restart(tmp_path):
    page = (ROOT / "docs/kubernetes-tenants.md").read_text()
    file, setup, flags, usage = re.findall(r"^```\w*\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    with Site(tmp_path) as site:
        (member,) = site.start_cluster().members
        for host, name in (("10.0.0.20", "proxy0"), ("10.0.0.21", "proxy1")):
            address = site.start_proxy(name).address
            wait_for(lambda address=address: address in site.run("cluster status").out)
            flags = flags.replace(f"{host}:23790", address)
        site.issue("root", f"--endpoints=https://{member.address}")
        shell, prelude = Shell(member, tmp_path), "unset KVORUMCTL_ENDPOINTS; . root/env\n"
        (tmp_path / "cluster.yaml").write_text(file)
        assert "Warning" not in shell.run(prelude + setup)

        planes = {}
        for name in yaml.safe_load(file)["keyspaces"]:
            store = dict(re.findall(r"--([\w-]+)=(\S+)", flags.replace("prod/", f"{tmp_path / name}/")))
            planes[name] = site.enter_context(
                running_control_plane(tmp_path / f"{name}-plane", store, "kube-apiserver")
            )
            assert not rejection_of(planes[name], name)
        assert {name: set(resource_versions(plane, CONFIG_MAPS)) for name, plane in planes.items()} == {
            "prod": {"prod"},
            "staging": {"staging"},
        }
        assert re.search(r"quota: +8 GiB", shell.run(prelude + usage))

        full = "echo 'keyspaces: {staging: {quota: 1kB}}' | kvorumctl cluster apply -f - --allow-over-quota"
        shell.run(prelude + full)
        attempts = (rejection_of(planes["staging"], f"full{number}") for number in range(1000))
        assert any("database space exceeded" in text for text in attempts)
        assert not rejection_of(planes["prod"], "unaffected")
        assert json.loads(shell.run(prelude + "kvorumctl cluster apply -f cluster.yaml -w json"))["changed"]
        assert not rejection_of(planes["staging"], "raised")
