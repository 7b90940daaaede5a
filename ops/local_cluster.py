"""Runs a local cluster: python -m ops.local_cluster (see --help), or `make cluster`.

Each member stores its data in FOLDER/NAME and logs to FOLDER/NAME.log. Ctrl-C stops the members in reverse start order.
Starting again with the same folder reuses the data.
"""

import argparse
import datetime
import json
import os
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from kvorum.base.runtime.durable_files import write_durably
from kvorum.embed import Server, StartError
from kvorum.embed.cluster import ServerGroup
from ops import certificates

READY_TIMEOUT_S = 60.0
POLL_S = 0.05
DEFAULT_PORTS = (2379, 22379, 32379, 42379, 52379)
"""Client ports; each peer port is one higher."""
DESCRIPTION_NAME = "cluster.json"
CLIENT = "client"
TAIL_LINES = 5


class ClusterError(Exception):
    """A failure to run the cluster, with a message for the user."""


class Member(Server):
    """A member on fixed ports. It takes the user's `ETCD_*` variables, and `arguments` after its own flags."""

    def __init__(
        self, name: str, folder: Path, port: int, program: Sequence[str], arguments: Sequence[str], tls: Path | None
    ) -> None:
        flags = {"initial-cluster-token": "local"} | (tls_flags(tls, name) if tls else {})
        super().__init__(folder, flags=flags, name=name, port=port, program=program)
        self.data_dir = folder / name
        self.log_path = folder / f"{name}.log"
        self.environment = {name: value for name, value in os.environ.items() if name.startswith("ETCD_")}
        self._arguments = arguments

    def command(self) -> list[str]:
        return [*super().command(), *self._arguments]


def client_tool() -> str:
    """The command that runs this Python environment's client tool."""
    path = Path(sys.executable).with_name("kvorumctl")
    if not path.exists():
        return "etcdctl"
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def tls_flags(folder: Path, name: str) -> dict[str, str]:
    """The flags for mTLS with clients and peers, using the certificates in `folder`."""
    flags = {
        "cert-file": f"{folder / name}.pem",
        "key-file": f"{folder / name}.key",
        "trusted-ca-file": str(folder / "ca.pem"),
        "client-cert-auth": "true",
    }
    return {prefix + flag: value for prefix in ("", "peer-") for flag, value in flags.items()}


def ensure_member_certificates(folder: Path, names: Sequence[str]) -> None:
    """Creates or renews the members' certificates and one client certificate. Raises ClusterError."""
    specs = [certificates.CertificateSpec(name, ("127.0.0.1", "localhost")) for name in names]
    validity = certificates.Validity(datetime.datetime.now(datetime.UTC), days=365, renew_days=30)
    try:
        certificates.ensure_certificates(folder, [*specs, certificates.CertificateSpec(CLIENT, ())], validity)
    except certificates.CertificateError as error:
        raise ClusterError(str(error)) from None


class LocalCluster(ServerGroup[Member]):
    """The members of a local cluster. With TLS, `tls` is the certificate directory."""

    def __init__(
        self, folder: Path, ports: Sequence[int], program: Sequence[str], flags: Sequence[str], tls: Path | None = None
    ) -> None:
        super().__init__(Member(f"infra{index}", folder, port, program, flags, tls) for index, port in enumerate(ports))
        self._client_flags = ""
        if tls is not None:
            ensure_member_certificates(tls, [member.name for member in self.members])
            self._client_flags = f" --cacert={tls / 'ca.pem'} --cert={tls / CLIENT}.pem --key={tls / CLIENT}.key"
        self._signal: signal.Signals | None = None

    def run(self, out: IO[str]) -> int:
        """Runs until a stop signal or until all members have exited. Returns the exit status."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        try:
            self._start(out)
            self._monitor(out)
        finally:
            clean = self._stop(out)
        return 0 if clean else 1

    def _on_signal(self, number: int, _: object) -> None:
        self._signal = signal.Signals(number)

    def _start(self, out: IO[str]) -> None:
        """Waits until all members are ready or a stop is requested. Raises ClusterError if a member exits first."""
        started = time.monotonic()
        for member in self.members:
            member.launch()
        while waiting := ", ".join(member.name for member in self.members if not member.is_ready()):
            if self._signal is not None:
                return
            time.sleep(POLL_S)
            if time.monotonic() - started > READY_TIMEOUT_S:
                raise ClusterError(f"not ready after {READY_TIMEOUT_S:.0f} s: {waiting}")
        for member in self.members:
            print(f"{member.name}  {member.endpoint}  pid {member.pid}  log {member.log_path}", file=out)
        endpoints = ",".join(self.endpoints if self._client_flags else self.addresses)
        print(f"all members are ready after {time.monotonic() - started:.1f} s; Ctrl-C stops them\n", file=out)
        print(
            f"    {client_tool()} --endpoints={endpoints}{self._client_flags} endpoint status --write-out=table\n",
            file=out,
            flush=True,
        )

    def _monitor(self, out: IO[str]) -> None:
        while self._signal is None:
            for member in self.running:
                if reason := member.exit_reason():
                    member.kill()
                    tail = member.log_tail(TAIL_LINES)
                    print(f"{member.name} exited with {reason}; {member.log_path} ends with:\n{tail}", file=out)
                    print(f"restart it with:\n    {shlex.join(member.command())}", file=out, flush=True)
            if not self.running:
                raise ClusterError("no member is left")
            time.sleep(POLL_S)

    def _stop(self, out: IO[str]) -> bool:
        clean = True
        for member in reversed(self.running):
            if member.exit_reason() is None:
                try:
                    member.stop()
                    print(f"{member.name} stopped", file=out, flush=True)
                except TimeoutError as error:
                    clean = False
                    print(error, file=out, flush=True)
        self.close()
        return clean


def prepare_folder(
    folder: Path, size: int | None, ports: Sequence[int] | None, fresh: bool, tls: bool = False
) -> tuple[list[int], bool]:
    """The client ports and whether TLS is enabled: read from an existing folder, or recorded in a new one.

    Raises ClusterError if the folder's contents do not match the arguments.
    """
    description = folder / DESCRIPTION_NAME
    if folder.exists() and not description.exists() and any(folder.iterdir()):
        raise ClusterError(f"{folder} is not empty and was not created by this command")
    if fresh and folder.exists():
        shutil.rmtree(folder)
    if description.exists():
        saved = json.loads(description.read_text())
        saved_ports, has_tls = [int(port) for port in saved["client-ports"]], bool(saved.get("tls"))
        if size is not None and size != len(saved_ports):
            raise ClusterError(f"{folder} holds {len(saved_ports)} members, not {size}: --fresh removes them")
        if ports is not None and list(ports) != saved_ports:
            raise ClusterError(f"{folder} has the client ports {saved_ports}, not {list(ports)}: --fresh removes it")
        if tls and not has_tls:
            raise ClusterError(f"{folder} holds members without TLS: --fresh removes them")
        return saved_ports, has_tls
    chosen = list(DEFAULT_PORTS[: size or 3] if ports is None else ports)
    if size is not None and size != len(chosen):
        raise ClusterError(f"{size} members, but {len(chosen)} ports")
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(description, json.dumps({"client-ports": chosen, "tls": tls}).encode() + b"\n", 0o666)
    return chosen, tls


def _ports(text: str) -> list[int]:
    ports = [int(part) for part in text.split(",")]
    if not all(0 < port < 65535 for port in ports) or len({*ports, *(port + 1 for port in ports)}) != 2 * len(ports):
        raise argparse.ArgumentTypeError(f"{text}: each member needs its own two consecutive ports")
    return ports


def _size(text: str) -> int:
    size = int(text)
    if not 1 <= size <= len(DEFAULT_PORTS):
        raise argparse.ArgumentTypeError(f"{text} is not between 1 and {len(DEFAULT_PORTS)}")
    return size


def arguments() -> argparse.Namespace:
    default_ports = ",".join(str(port) for port in DEFAULT_PORTS[:3])
    parser = argparse.ArgumentParser(
        prog="python -m ops.local_cluster", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", type=_size, help="number of members (default 3, or the existing cluster's)")
    parser.add_argument(
        "--folder",
        type=Path,
        default=Path("cluster.kvorum"),
        help="folder for data and logs (default ./cluster.kvorum)",
    )
    parser.add_argument("--fresh", action="store_true", help="remove the folder's members and their data first")
    parser.add_argument(
        "--ports", type=_ports, help=f"client ports; peers use port + 1 (default {default_ports}, or the folder's)"
    )
    parser.add_argument(
        "--tls",
        action="store_true",
        help="enable mTLS, with certificates in FOLDER/certificates",
    )
    parser.add_argument("--program", help="server binary that accepts etcd's flags (default kvorum)")
    parser.add_argument(
        "flags", nargs="*", metavar="-- FLAG", help="flags for every member, such as -- --log-level=debug"
    )
    return parser.parse_args()


def main() -> None:
    args = arguments()
    try:
        ports, has_tls = prepare_folder(args.folder, args.size, args.ports, args.fresh, args.tls)
        program = shlex.split(args.program or "")
        tls = args.folder / "certificates" if has_tls else None
        cluster = LocalCluster(args.folder, ports, program, args.flags, tls)
        sys.exit(cluster.run(sys.stdout))
    except (ClusterError, StartError) as error:
        sys.exit(f"local_cluster: {error}")


if __name__ == "__main__":
    main()
