"""Sends large lists and watches with mTLS through a member, a proxy and a gateway. It is also a sandbox's program."""

import tempfile
from itertools import count, islice
from pathlib import Path
from random import Random

from kvorum.embed.ports import Port
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Gateway, Proxy
from tests.identities.site import HOST, Site, http_call
from tests.metrics import proxy_metrics, read_metrics
from tests.waiting import wait_for

ROOT = Path(__file__).parents[2]
VALUES = [Random(number).randbytes(20_000) for number in range(100)]


def without(names, failure):
    """The environment of a process that lacks these interfaces."""
    return {"PYTHONPATH": f"{ROOT}/tests/hosts/hook:{ROOT}", "WITHOUT": " ".join(names), "FAILURE": failure}


def serve_traffic(directory, environment, proxy_workers=1):
    with Site(directory) as site:
        metrics_address = f"{HOST}:{site.enter_context(Port()).number}"
        site.issue("proxy", f"--proxy --host {HOST}")
        (member,) = site.members = site.new_cluster(flags={"listen-metrics-urls": f"http://{metrics_address}"}).members
        flags = {"credentials": str(directory / "proxy"), "shed-after": "0", "workers": str(proxy_workers)}
        proxy = Proxy(Kind.KVORUM, directory, [f"https://{member.address}"], flags)
        proxy.flags["metrics-addr"] = f"http://{proxy.peer_address}"
        servers = member, proxy, Gateway(Kind.KVORUM, directory, [proxy.address])
        for server in servers:
            server.environment |= environment
            site.enter_context(server)
        try:
            _lists_and_watches(site, servers, metrics_address)
            assert http_call(member.address, site.tls("root"), "/debug/vars")[0] == 200
            assert proxy_metrics(proxy.peer_address)
            wait_for(lambda: len({client["server"] for client in site.json("client list")["clients"]}) == 2)
        finally:
            for server in servers:
                log = server.log_path.read_text()
                assert server.exit_reason() is None and server.ready_count() == 1, log
                assert not any(text in log for text in ("Traceback", "restarting", '"level":"error"')), log
                assert ("interfaces removed" in log) == bool(environment), log


def _lists_and_watches(site, servers, metrics_address):
    for line in (
        "user add app --no-password",
        "role add app",
        "role grant-permission app readwrite k --prefix",
        "user grant-role app app",
    ):
        site.ctl(line)
    root, tls = site.client(servers[0], site.tls("root")), site.issue("app")
    clients = [site.client(server, tls) for server in servers]
    start = clients[0].range(prefix="k").revision
    watches = [site.enter_context(client.watch(prefix="k", after=start)) for client in clients]
    for number, value in enumerate(VALUES):
        clients[number % 3].put(f"k{number:03}", value)
    root.defragment()  # This flushes the values to blob files.
    limits = count(1000)  # A limit that differs each time keeps a list from being shared.

    def list_by_reference():
        for client in clients:
            assert [item.value for item in client.range(prefix="k", limit=next(limits))] == VALUES
        return any(value for name, value in read_metrics(metrics_address).items() if "referenced_values" in name)

    wait_for(list_by_reference)
    list_by_reference()
    watches += [site.enter_context(client.watch(prefix="k", after=start)) for client in clients]
    for watch in watches:
        assert [event.value for change in islice(watch, len(VALUES)) for event in change] == VALUES
    root.snapshot(site.directory / "snapshot.db")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        serve_traffic(Path(temporary), {}, proxy_workers=2)
    print("served")
