"""Hosts in network namespaces, and a router between them that can drop their packets silently.

The router is the namespace of a process that was started with `ISOLATE`. It has no link to the machine's network, and
the kernel removes all hosts, mounts and processes when that process exits.
"""

import contextlib
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

ISOLATE = (
    "unshare",
    # In a user namespace, root would lose its access to other users' files.
    *(("--map-root-user",) if os.geteuid() else ()),
    *("--net", "--mount", "--pid", "--mount-proc", "--kill-child"),
)
_IP = shutil.which("ip") or "/sbin/ip"  # Users other than root may not have it on PATH.
_FORWARDING = Path("/proc/sys/net/ipv4/ip_forward")


class Host(NamedTuple):
    ip: str
    enter: tuple[str, ...] = ()
    """The prefix of a command that runs on this host."""
    port: int | None = None
    """The client port of its only server, or None if several servers share the host."""

    def received_bytes(self, address: str) -> int:
        """The total of the open connections to a listener of this host."""
        sockets = subprocess.check_output(
            [*self.enter, "ss", "--tcp", "--numeric", "--info", "src", address], text=True
        )
        return sum(map(int, re.findall(r"bytes_received:(\d+)", sockets)))


LOOPBACK = Host("127.0.0.1")


def unavailable_reason() -> str | None:
    """Why this user cannot create a `Network` on this machine, or None."""
    if missing := [tool for tool in ("unshare", "nsenter", "mount", _IP, "ss") if not shutil.which(tool)]:
        return f"network namespaces need util-linux and iproute2; not found: {', '.join(missing)}"
    probe = f"{_IP} link add type veth && {_IP} rule add blackhole && echo 1 > {_FORWARDING}"
    result = subprocess.run([*ISOLATE, "sh", "-c", probe], capture_output=True, text=True, check=False)
    return f"cannot create network namespaces: {result.stderr.strip()}" if result.returncode else None


def _ip(host: Host, *commands: str) -> None:
    subprocess.run([*host.enter, _IP, "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Network:
    """This process is on the router, and always reaches every host."""

    def __init__(self, directory: Path) -> None:
        if os.getpid() != 1 or subprocess.check_output([_IP, "link", "show", "up"]):
            raise RuntimeError("a network needs namespaces of its own: start this process with ISOLATE")
        self._directory = directory
        self.hosts: list[Host] = []
        _FORWARDING.write_text("1")
        _ip(LOOPBACK, "link set lo up")

    def add_host(self) -> Host:
        number = len(self.hosts) + 1
        link, router = f"host{number}", f"10.0.{number}.1"
        namespace = self._directory / link
        namespace.touch()
        subprocess.run(["unshare", f"--net={namespace}", "true"], check=True)
        host = Host(f"10.0.{number}.2", ("nsenter", f"--net={namespace}"), 2379)
        _ip(
            LOOPBACK,
            f'link add name {link} type veth peer name eth0 netns "{namespace}"',
            f"address add {router}/24 dev {link}",
            f"link set {link} up",
        )
        _ip(
            host,
            "link set lo up",
            f"address add {host.ip}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {router}",
        )
        self.hosts.append(host)
        return host

    def set_name(self, name: str, hosts: Sequence[Host]) -> None:
        """Makes `name` resolve to all these hosts, in the processes that start from now on."""
        file = self._directory / "hosts"
        lines = [f"127.0.0.1 localhost {socket.gethostname()}\n", *(f"{host.ip} {name}\n" for host in hosts)]
        file.write_text("".join(lines))
        subprocess.run(["mount", "--no-mtab", "--bind", file, "/etc/hosts"], check=True)
        os.environ["RESOLV_MULTI"] = "on"  # Otherwise glibc may return only the first address.

    @contextlib.contextmanager
    def partition(self, host: Host, others: Sequence[Host]) -> Iterator[None]:
        """Drops all packets between `host` and `others`. Neither side gets a reset, an ICMP error or a link event."""
        pairs = [pair for other in others if other != host for pair in ((host, other), (other, host))]
        rules = [f"from {source.ip} to {target.ip} blackhole" for source, target in pairs]
        _ip(LOOPBACK, *(f"rule add {rule}" for rule in rules))
        try:
            yield
        finally:
            _ip(LOOPBACK, *(f"rule delete {rule}" for rule in rules))
