"""Starts and stops kvorum's and etcd's gRPC proxies and gateways, as `launcher` does for members."""

import contextlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from loadtest.harness.launcher import Kind, Server, etcd_tool
from loadtest.harness.network import LOOPBACK, Host


class _Intermediary(Server):
    """A proxy or gateway in front of `endpoints`: kvorum's `module`, or etcd's `command_name`."""

    module: str
    command_name: str

    def __init__(
        self,
        kind: Kind,
        directory: Path,
        endpoints: Sequence[str],
        flags: Mapping[str, str] | None = None,
        name: str = "",
        host: Host = LOOPBACK,
    ) -> None:
        super().__init__(kind, directory, flags, name or self.module, host)
        self.endpoints = tuple(endpoints)
        self.log_path = directory / f"{kind.value}-{self.name}.log"

    def command(self) -> list[str]:
        flags = (
            {"endpoints": ",".join(self.endpoints), "listen-addr": self.address} | self.required_flags() | self.flags
        )
        kvorum_program = [*self.python, "-m", f"kvorum.{self.module}"]
        program = kvorum_program if self.kind is Kind.KVORUM else [str(etcd_tool("etcd")), self.command_name]
        return [*self.host.enter, *program, "start", *(f"--{name}={value}" for name, value in flags.items())]

    def required_flags(self) -> dict[str, str]:
        return {}


class Proxy(_Intermediary):
    """A gRPC proxy; `peer_address` is free for --metrics-addr."""

    module = "proxy"
    command_name = "grpc-proxy"
    ready_message = "started gRPC proxy"

    def required_flags(self) -> dict[str, str]:
        # With credentials it has the flags of the manual's deployment, and so chooses its member list itself.
        address_flag = "address" if "credentials" in self.flags else "advertise-client-url"
        return {address_flag: self.address, "data-dir": str(self.data_dir)}


class Gateway(_Intermediary):
    module = "gateway"
    command_name = "gateway"
    ready_message = "ready to proxy client requests"


@contextlib.contextmanager
def _running(
    server_type: type[Proxy] | type[Gateway], kind: Kind, endpoints: Sequence[str], flags: Mapping[str, str] | None
) -> Iterator[Server]:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{kind.value}-proxy-")))
        yield stack.enter_context(server_type(kind, directory, endpoints, flags))


def running_proxy(
    kind: Kind, endpoints: Sequence[str], flags: Mapping[str, str] | None = None
) -> contextlib.AbstractContextManager[Server]:
    return _running(Proxy, kind, endpoints, flags)


def running_gateway(
    kind: Kind, endpoints: Sequence[str], flags: Mapping[str, str] | None = None
) -> contextlib.AbstractContextManager[Server]:
    return _running(Gateway, kind, endpoints, flags)
