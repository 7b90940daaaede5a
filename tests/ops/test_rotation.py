"""The rotation of root's password in docs/operations/security.md, under a tenant's writes."""

import json
import os
import re
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvorum import Client
from kvorum.embed.ports import Port
from loadtest.harness.deployment import running_deployment
from loadtest.harness.launcher import wait_until
from loadtest.harness.replicas import connection_flags, replica_command, running_replica, tool_path
from loadtest.harness.secure_cluster import PASSWORD
from tests.commands import TIMEOUTS, run
from tests.kvorum.ctl.subcommands.revert.backups import has_revision, wait_for_backup
from tests.servers import COMMON_FLAGS
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PAGE = Path(__file__).parents[2] / "docs" / "operations" / "security.md"
SECTION = PAGE.read_text().partition("## Rotate root's password")[2].partition("\n## ")[0]
ADD_USER, GRANT_ROLE, CHANGE_PASSWORD = re.findall(r"^ +kvorumctl --user root (.*)$", SECTION, re.MULTILINE)
NEW_USER = ADD_USER.split()[-1]
NEW_PASSWORD = "rotated"


def as_root(cluster, line):
    prompt = [] if "grant-role" in line else ["--interactive=false"]
    command = [tool_path("kvorumctl"), *connection_flags(cluster, "endpoints", ""), *TIMEOUTS]
    run([*command, *line.split(), *prompt], stdin=NEW_PASSWORD)


class Site:
    def __init__(self, deployment, proxy, metrics_port):
        self.deployment = deployment
        self.cluster = deployment.clusters[0]
        self.proxy = proxy
        self._metrics_url = f"http://127.0.0.1:{metrics_port}/proxy/metrics"

    def reload(self, user):
        self.deployment.write_file([], operator={"user": user, "password": NEW_PASSWORD})
        os.kill(self.proxy.pid, signal.SIGHUP)

    def await_rejected(self, count):
        def is_reported():
            with urlopen(self._metrics_url, timeout=DEADLINE_S) as response:
                return f'kvorum_grpc_proxy_operator_login_rejected{{cluster="c0"}} {count}' in response.read().decode()

        wait_until(is_reported, f"{count} rejected logins")

    def await_login(self, user):
        wait_until(lambda: self.proxy.log_records("logged in as the operator")[-1]["user"] == user, "the login")


@contextmanager
def busy_site(flags):
    """No write of its tenant may fail, and the tenant's watch must get them all."""
    with ExitStack() as stack:
        deployment = stack.enter_context(running_deployment(1, flags=COMMON_FLAGS | flags))
        deployment.run(0, "create", "shop", "--common-name=shop")
        deployment.write_file([])
        port = stack.enter_context(Port()).number
        proxy = stack.enter_context(
            deployment.proxy({"serve-keyspaces": "true", "metrics-addr": f"http://127.0.0.1:{port}"})
        )
        shop = stack.enter_context(deployment.client(proxy, "shop"))
        watch = stack.enter_context(shop.watch("k"))
        stopped = threading.Event()
        written = []

        def write():
            while not stopped.wait(0.05):
                written.append(shop.put("k", "v").revision)

        writer = stack.enter_context(ThreadPoolExecutor(1)).submit(write)
        try:
            yield Site(deployment, proxy, port)
            count = len(written)
            wait_until(lambda: writer.done() or len(written) > count + 50, "writes beyond the members' token cache")
        finally:
            stopped.set()
        writer.result()
        while watch.revision < written[-1]:
            watch.next(30)


def test_proxy_keeps_its_login_and_reports_the_new_one_until_that_password_is_set():
    with busy_site({}) as site:
        site.reload("root")
        site.await_rejected(1)
        assert site.proxy.log_records("a cluster rejects the operator's login")[0]["level"] == "error"
        as_root(site.cluster, CHANGE_PASSWORD)
        site.await_rejected(0)


@pytest.mark.full
@pytest.mark.parametrize("tokens", ["simple", "jwt"])
def test_documented_rotation_interrupts_no_tenant_backup_or_replicator(tokens, tmp_path):
    (tmp_path / "token.key").write_text("k" * 32)
    flags = {"auth-token": f"jwt,sign-method=HS256,priv-key={tmp_path}/token.key"} if tokens == "jwt" else {}
    with busy_site(flags) as site, running_replica(site.cluster) as replica, ExitStack() as services:
        cluster = site.cluster
        backup = [tool_path("kvorumctl"), "backup", "follow", f"--to={tmp_path}/backup"]
        commands = (
            backup + connection_flags(cluster, "endpoints", ""),
            replica_command(replica, "follow", source=cluster),
        )

        def restart_services(login):
            services.close()
            for command in commands:
                process = services.enter_context(
                    subprocess.Popen([w.replace(f"root:{PASSWORD}", login) for w in command])
                )
                services.callback(process.terminate)

        def await_copies(user, password):
            with Client(cluster.addresses, tls=cluster.tls, user=user, password=password, timeout=DEADLINE_S) as db:
                revision = db.put("k", "v").revision
            wait_for_backup(tmp_path / "backup", "-", has_revision(revision))
            status = [
                w.replace(f"root:{PASSWORD}", f"{user}:{password}")
                for w in replica_command(replica, "status", "-wjson")
            ]

            def is_copied():
                result = subprocess.run(status, capture_output=True, check=False)
                return not result.returncode and json.loads(result.stdout)["revision"] >= revision

            wait_until(is_copied, "the replica")

        restart_services(f"root:{PASSWORD}")
        as_root(cluster, ADD_USER)
        site.reload(NEW_USER)
        site.await_rejected(1)  # it lacks the root role
        as_root(cluster, GRANT_ROLE)
        site.await_login(NEW_USER)
        await_copies(NEW_USER, NEW_PASSWORD)
        restart_services(f"{NEW_USER}:{NEW_PASSWORD}")
        as_root(cluster, CHANGE_PASSWORD)
        await_copies("root", NEW_PASSWORD)
        site.await_rejected(0)
