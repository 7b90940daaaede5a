"""The example of docs/operations/undo.md, with its commands and output: three members with mTLS behind a proxy."""

import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from kvorum.base.times import format_time, parse_time_ms
from loadtest.harness.deployment import Deployment
from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from tests.clients.etcdctl import RunningCommand
from tests.keyspaces import wait_for_catalogs
from tests.kvorum.ctl.sessions import Shell, parse_steps, sessions
from tests.kvorum.ctl.side_by_side import KVORUMCTL
from tests.kvorum.ctl.subcommands.revert.backups import has_revision, wait_for_backup
from tests.servers import COMMON_FLAGS
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

PAGE = Path(__file__).parents[2] / "docs" / "operations" / "undo.md"
LEASE = 0x694D7A1C3E5B0F21


def comparable(output):
    """Without times, addresses, alignment and the typed response."""
    output = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-][\d:]+)|(?<=@)[\d.:]+", "#", output)
    return [line.split() for line in output.replace("continue: yes", "continue:").splitlines()]


@contextmanager
def audited_site(directory, backup):
    """Yields the deployment and its proxy, with the tenants shop and blog, while `backup follow` runs."""
    with ExitStack() as stack:
        (directory / "cluster").mkdir()
        cluster = stack.enter_context(closing(SecureCluster(directory / "cluster", COMMON_FLAGS)))
        for member in cluster.members:
            member.flags["audit-log-path"] = f"{directory}/logs/{member.name}.log"
        cluster.start()
        cluster.enable_auth({})
        deployment = Deployment([cluster])
        for name in ("shop", "blog"):
            deployment.run(0, "create", name, f"--common-name={name}")
        deployment.write_file([])
        flags = {"serve-keyspaces": "true", "audit-log-path": f"{directory}/logs/proxy.log"}
        proxy = stack.enter_context(deployment.proxy(flags))
        wait_for_catalogs(proxy, 1)
        follow = [
            "backup",
            "follow",
            f"--to={backup}",
            f"--user=root:{PASSWORD}",
            f"--endpoints={cluster.addresses[1]}",
        ]
        follow += [f"--{name}={value}" for name, value in cluster.client_flags.items()]
        stack.enter_context(RunningCommand(cluster.members[0], *follow, program=KVORUMCTL))
        yield deployment, proxy


@contextmanager
def busy_neighbour(blog):
    """It writes throughout. Its revisions, events, history and lease must show nothing else."""
    lease = blog.grant_lease(600)
    stopped = threading.Event()
    written = []
    first = blog.put("cart/17", "the neighbour's", lease=lease).revision

    def write():
        while not stopped.wait(0.1):
            written.append(blog.put("counter", str(len(written))).revision)

    with blog.watch(prefix="", after=first) as watch, ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writer.result()
        written.append(blog.put("counter", "last").revision)
        assert written == list(range(first + 1, first + 1 + len(written)))
        assert [[event.key for event in watch.next(DEADLINE_S).events] for _ in written] == [[b"counter"]] * len(
            written
        )
    item = blog.get("cart/17")
    assert (item.mod_revision, item.lease) == (first, lease) and blog.get("cart/17", revision=first) == item


def apply_events(watch, view, revision):
    """Updates a watcher's copy of the keys up to a revision."""
    while watch.revision < revision:
        for event in watch.next(DEADLINE_S).events:
            if event.kind == "put":
                view[event.key] = event.item.value
            else:
                del view[event.key]


@pytest.mark.full
@pytest.mark.timed  # a proxy fails the neighbour's put at a member that stalls
def test_tenants_deletion_is_traced_and_reverted_from_the_backup_while_its_neighbour_is_unaffected(tmp_path):
    search, from_history, from_backup, check = (step for text in sessions(PAGE) for step in parse_steps(text))
    backup = tmp_path / "backup"
    with audited_site(tmp_path, backup) as (deployment, proxy), ExitStack() as stack:

        def connect(tenant, user=None):
            return stack.enter_context(
                deployment.client(proxy, tenant, user=user, password=user and PASSWORD, timeout=DEADLINE_S)
            )

        setup = connect("shop")
        for user in ("root", "web", "alice"):
            setup.add_user(user, PASSWORD)
            setup.grant_role(user, "root")
        setup.enable_auth()
        web = connect("shop", "web")
        alice = connect("shop", "alice")
        stack.enter_context(busy_neighbour(connect("blog")))
        wait_for_backup(backup, "shop", has_revision(1))
        watchers = [(stack.enter_context(db.watch(prefix="", after=1)), {}) for db in (web, alice)]

        good = {b"cfg/mode": b"sale", b"cart/17": b"2 books", b"cart/18": b"1 lamp"}
        for key, value in good.items():
            web.put(key, value)
        web.put("workers/a", "up", lease=web.grant_lease(600, id=LEASE))
        wait_for_backup(backup, "shop", has_revision(5))
        accident_ms = time.time_ns() // 10**6
        alice.delete(prefix="")
        web.revoke_lease(LEASE)
        revision = web.put("cfg/mode", "default").revision
        for watch, view in watchers:
            apply_events(watch, view, revision)
            assert view == {b"cfg/mode": b"default"}
        wait_for_backup(backup, "shop", has_revision(revision))  # as behind any retention of history
        alice.compact(revision, physical=True)

        tls = deployment.tls("shop")
        settings = {"CACERT": tls.ca, "CERT": tls.certificate, "KEY": tls.key, "USER": f"root:{PASSWORD}"}
        settings |= {"DIAL_TIMEOUT": "30s", "COMMAND_TIMEOUT": "30s"}
        exports = "".join(f"export KVORUMCTL_{name}={value}; " for name, value in settings.items())
        shell = Shell(proxy, tmp_path, {"/var/lib/kvorum-backup/main": str(backup)})

        def run(command, stdin=""):
            return comparable(shell.run(exports + command, stdin))

        logs = list((tmp_path / "logs").iterdir())
        wait_until(lambda: sum('"DeleteRange"' in log.read_text() for log in logs) == 2, "both lines", DEADLINE_S)
        wait_until(lambda: sum(log.read_text().count("cart/17") for log in logs) == 4, "the puts' lines", DEADLINE_S)
        assert run(search.command) == comparable(search.output)
        assert run(f"! {from_history.command}") == comparable(from_history.output)
        assert run(from_backup.command, "yes\n") == comparable(from_backup.output)
        for watch, view in watchers:
            apply_events(watch, view, revision + 1)
            assert view == good
        assert run(check.command) == comparable(check.output)

        wait_for_backup(backup, "shop", lambda period: parse_time_ms(period["last_time"], 0) > accident_ms)
        by_time = run(check.command.replace("--to-revision=5", f"--to-time={format_time(accident_ms)}"))
        assert "uncertainty" in by_time[1] and by_time[2:] == comparable(check.output)[2:]
