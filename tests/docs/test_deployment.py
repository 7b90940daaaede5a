"""Runs the deployment page, and the first steps for fleets and tenants, as written, on loopback addresses."""

import json
import os
import re
import shutil
import ssl
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest
import yaml

from loadtest.harness.launcher import wait_until
from loadtest.harness.replicas import tool_path
from tests.docs.citations import ROOT
from tests.kvorum.ctl.sessions import Shell
from tests.servers import STABLE_LEADER

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]

DEADLINE_S = 180
PASSWORD = "correct horse"
AWAITS_A_SERVER = ("put greeting", "backup verify", "cluster status")
"""A reader reaches these commands only after the servers before them have started."""


def blocks(text, language):
    return "".join(re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL))


def run_commands(stack, shell, script):
    prelude = (
        f"unset KVORUMCTL_ENDPOINTS; export KVORUMCTL_COMMAND_TIMEOUT={DEADLINE_S}s "
        f"ETCD_ELECTION_TIMEOUT={STABLE_LEADER['election-timeout']}; "
    )
    for line in script.replace("\\\n", "").splitlines():
        if line.startswith(". "):
            prelude += f"{line}; "
        elif line.endswith("&"):
            stack.callback(shell.start(f"{prelude}exec {line[:-1]}").interrupt)
        elif any(words in line for words in AWAITS_A_SERVER):
            wait_until(lambda text=prelude + line: not shell.attempt(text, "", DEADLINE_S).returncode, line, DEADLINE_S)
        else:
            # Without a controlling terminal, a password prompt reads standard input.
            detach = "" if line.startswith("(") else "setsid --wait "
            assert "Warning" not in shell.run(prelude + detach + line, f"{PASSWORD}\n" * 2, DEADLINE_S)


@pytest.mark.skipif(not (shutil.which("openssl") and shutil.which("setsid")), reason="needs openssl and setsid")
def test_deployment_ends_with_metrics_a_console_login_and_a_connected_agent(tmp_path):
    network = f"127.{100 + os.getpid() // 256 % 100}.{os.getpid() % 256}."
    page, fleets, tenants = (
        re.sub(r"\b(10|127)\.0\.0\.", network, Path(ROOT, "docs", name).read_text())
        for name in ("operations/deployment.md", "fleets.md", "keyspaces.md")
    )
    agent = fleets.partition("## Sizing")[0]
    shell = Shell(SimpleNamespace(address=""), tmp_path)
    shell.add_program("kvorum", f'exec "{tool_path("kvorum")}" "$@"')
    with ExitStack() as stack:
        run_commands(stack, shell, blocks(page + agent + tenants.partition("## Remove a tenant")[0], "sh"))

        jobs = yaml.safe_load((ROOT / "kvorum/monitoring/prometheus.yml").read_text())["scrape_configs"]
        paths = {job["job_name"]: job.get("metrics_path", "/metrics") for job in jobs}
        rows = re.findall(r"^\| `([\w-]+)` \| (.*) \|$", page, re.MULTILINE)
        assert {job for job, _ in rows} == set(paths) - {"kvorum-gateway"}
        for job, targets in rows:
            for target in re.findall("`(.*?)`", targets):
                with urlopen(f"http://{target}{paths[job]}") as metrics:
                    assert b"\nkvorum_" in metrics.read()

        (tmp_path / "agent.py").write_text(blocks(agent, "python"))
        running = shell.start(f'exec "{sys.executable}" agent.py')
        stack.callback(running.interrupt)
        running.wait_for("{'/config/mode': 'fast'}")

        browser = ssl.create_default_context(cafile=tmp_path / "browser/ca.pem")
        browser.load_cert_chain(tmp_path / "browser/browser.pem", tmp_path / "browser/browser.key")
        api = re.search("Open `(.*?)`", page)[1] + "api"
        login = json.dumps({"name": "admin", "password": PASSWORD}).encode()
        with urlopen(f"{api}/v3/auth/authenticate", login, context=browser) as response:
            token = json.load(response)["token"]
        with urlopen(Request(f"{api}/clients", headers={"Authorization": token}), context=browser) as response:
            assert b"agent-7" in response.read()
