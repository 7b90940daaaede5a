"""Runs the deployment page, and the first steps for fleets and tenants, on loopback addresses.

The servers are started by hand, as install.md describes. tests/systemd has the real installer.
"""

import json
import os
import re
import shlex
import shutil
import ssl
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest
import yaml

from kvorum.install import defaults, new_cluster
from kvorum.install.command import read_flags
from kvorum.install.layout import SERVERS
from kvorum.install.server_file import to_words
from kvorum.install.units import Unit
from loadtest.harness.launcher import wait_until
from loadtest.harness.replicas import tool_path
from tests.docs.citations import ROOT
from tests.kvorum.ctl.sessions import Shell
from tests.servers import STABLE_LEADER

pytestmark = [pytest.mark.live, pytest.mark.full, pytest.mark.always]

DEADLINE_S = 180
PASSWORD = "correct horse"
PROGRAMS = {
    "member": "kvorum",
    "proxy": "kvorum grpc-proxy start",
    "gateway": "kvorum gateway start",
    "backup": "kvorumctl backup follow",
}
AWAITS_A_SERVER = ("put greeting", "backup verify", "cluster status")
"""A reader reaches these commands only after the servers before them have started."""
BEFORE_AUTH_ENABLE = "Warning: cluster: users and roles have no effect until"


def blocks(text, language):
    return "".join(re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL))


def with_files(text):
    """Turns each YAML block that starts with a file name into a command that writes the file."""

    def write(match):
        content = shlex.quote(match[2].replace("\n", r"\n"))
        return f"```sh\nprintf %b {content} > {match[1]}\n```"

    return re.sub(r"^```yaml\n# (\S+)\n(.*?)^```", write, text, flags=re.MULTILINE | re.DOTALL)


def later_steps():
    """Commands of other pages whose endpoints and certificates must fit the deployment's shell."""

    def commands(page, pattern):
        text = Path(ROOT, "docs", page).read_text().replace("\\\n", "")
        found = re.findall(rf"(?m)^ *((?:{pattern}).*\n)", text)
        assert found, page
        return "".join(found)

    return (
        commands("operations/backup.md", "ETCDCTL_ENDPOINTS=").replace("backup.db", "cluster.db")
        + commands("operations/disaster-recovery.md", "ETCDCTL_ENDPOINTS=")
        + commands("operations/undo.md", r"kvorumctl .*rescue (?:cluster\.db|make-mirror)")
        + "kvorumctl keyspace create converted\n"
        + commands("prefix-tenants.md", "kvorumctl make-mirror").replace("keyspace=alpha", "keyspace=converted")
        + commands("operations/standby.md", "unset |export |kvorumctl .* snapshot save")
    )


def by_hand(script, network):
    """Replaces each `kvorum install` with its server, which gets the installer's default for metrics."""

    def start(match):
        (role,) = (role for role in SERVERS if role.name == match[1])
        flags = f"{match[2]} --listen-addr={network}1:23790" if role.name == "gateway" else match[2]
        given, metrics = {"address": f"{network}10"} | read_flags(role, flags.split()), defaults.METRICS[role][0]
        added = {metrics: defaults.for_role(role, Unit("", {}), given, 0)[metrics]}
        added |= {"enable-auth": "true", **new_cluster.INITIAL_RETENTION} if role.name == "member" else {}
        return f"{PROGRAMS[role.name]} {flags} {' '.join(to_words(added))} 2>> {role.name}.log &"

    script = re.sub(r"(?m)^scp .*\n|^ssh \S+ |kvorum-VERSION/bin/|/var/lib/", "", script)
    endpoints = ",".join(f"https://{network}{host}:2379" for host in (10, 11, 12))
    issue = f"kvorumctl secret issue cluster.pem root --out root/ --endpoints={endpoints}\n. root/env"
    return re.sub(r"kvorum install (\w+) (.*)", start, script.replace(". /etc/kvorum/root/env", issue))


def test_deployment_takes_at_most_20_commands():
    page = Path(ROOT, "docs/operations/deployment.md").read_text()
    assert 0 < len(blocks(page.partition("## Check")[0], "sh").splitlines()) <= 20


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
            if proxy := re.search(r"grpc-proxy start --address (\S+)", line):  # The installer would wait for it.
                status = f"{prelude}kvorumctl cluster status | grep -F {proxy[1]}"
                wait_until(lambda text=status: not shell.attempt(text, "", DEADLINE_S).returncode, line, DEADLINE_S)
        elif any(words in line for words in AWAITS_A_SERVER):
            wait_until(lambda text=prelude + line: not shell.attempt(text, "", DEADLINE_S).returncode, line, DEADLINE_S)
        else:
            # Without a controlling terminal, a password prompt reads standard input.
            detach = "" if line.startswith("(") else "setsid --wait "
            output = shell.run(prelude + detach + line, f"{PASSWORD}\n" * 2, DEADLINE_S)
            assert "Warning" not in output.replace(BEFORE_AUTH_ENABLE, "")


@pytest.mark.rotating
@pytest.mark.skipif(not (shutil.which("openssl") and shutil.which("setsid")), reason="needs openssl and setsid")
def test_deployment_ends_with_metrics_a_console_login_and_a_connected_agent(tmp_path):
    network = f"127.{100 + os.getpid() // 256 % 100}.{os.getpid() % 256}."
    page, fleets, tenants, console = (
        re.sub(r"\b(10|127)\.0\.0\.", network, Path(ROOT, "docs", name).read_text())
        for name in ("operations/deployment.md", "fleets.md", "keyspaces.md", "console.md")
    )
    agent = fleets.partition("## Sizing")[0]
    shell = Shell(SimpleNamespace(address=""), tmp_path)
    shell.add_program("kvorum", f'exec "{tool_path("kvorum")}" "$@"')
    with ExitStack() as stack:
        login = console[console.index("```sh\nkvorumctl user add") :]
        script = blocks(with_files(page + login + agent + tenants.partition("## Remove a tenant")[0]), "sh")
        run_commands(stack, shell, by_hand(script, network))

        jobs = yaml.safe_load((ROOT / "kvorum/monitoring/prometheus.yml").read_text())["scrape_configs"]
        paths = {job["job_name"]: job.get("metrics_path", "/metrics") for job in jobs}
        rows = re.findall(r"^\| `([\w-]+)` \| (.*) \|$", page, re.MULTILINE)
        assert {job for job, _ in rows} == set(paths) - {"kvorum-gateway"}
        for job, targets in rows:
            for target in re.findall("`(.*?)`", targets):
                with urlopen(f"http://{target}{paths[job]}") as metrics:
                    assert b"\nkvorum_" in metrics.read()

        shell.run(f'"{sys.executable}" -', blocks(page, "python"), DEADLINE_S)
        prelude = f"unset KVORUMCTL_ENDPOINTS; export KVORUMCTL_COMMAND_TIMEOUT={DEADLINE_S}s; . root/env\n"
        steps = "kvorumctl --keyspace=shop get cart/17\n" + later_steps().replace("10.0.0.", network)
        assert shell.run(prelude + steps, "", DEADLINE_S).startswith("cart/17\n2 books\n")

        (tmp_path / "agent.py").write_text(blocks(agent, "python"))
        running = shell.start(f'exec "{sys.executable}" agent.py')
        stack.callback(running.interrupt)
        running.wait_for("{'/config/mode': 'fast'}")

        browser = ssl.create_default_context(cafile=tmp_path / "browser/ca.pem")
        browser.load_cert_chain(tmp_path / "browser/browser.pem", tmp_path / "browser/browser.key")
        api = re.search("open `(https.*?)`", login)[1] + "console/api"
        login = json.dumps({"name": "admin", "password": PASSWORD}).encode()
        with urlopen(f"{api}/v3/auth/authenticate", login, context=browser) as response:
            token = json.load(response)["token"]
        with urlopen(Request(f"{api}/clients", headers={"Authorization": token}), context=browser) as response:
            assert b"agent-7" in response.read()
