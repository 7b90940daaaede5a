"""Kubernetes' own control plane on a cluster of kvorum: its API server, controllers and scheduler, without any node.

All of it listens on loopback alone. The programs are those on PATH.
"""

import contextlib
import datetime
import json
import secrets
import shutil
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from loadtest.harness.launcher import Port, wait_until
from ops import certificates

PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
MISSING = [program for program in PROGRAMS if shutil.which(program) is None]
SERVER, ACCOUNTS = "server", "accounts"
KUBECONFIGS = ("kubeconfig", "authentication-kubeconfig", "authorization-kubeconfig")
START_TIMEOUT_S = 180.0
STOP_TIMEOUT_S = 30.0
KUBECTL_TIMEOUT_S = 120.0


class ControlPlane:
    """One API server on one store, and what works at it. Its files lie in `folder`, each process's log among them."""

    def __init__(self, folder: Path, store: Mapping[str, str]) -> None:
        """`store`: the API server's `--etcd-…` flags."""
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self._store = dict(store)
        self._ports = {program: Port() for program in PROGRAMS[:3]}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.url = f"https://127.0.0.1:{self._ports['kube-apiserver'].number}"
        self._token = secrets.token_hex(16)
        self._kubeconfig = folder / "kubeconfig"
        self._write_files()

    def _write_files(self) -> None:
        wanted = [certificates.CertificateSpec(SERVER, ("127.0.0.1",)), certificates.CertificateSpec(ACCOUNTS, ())]
        validity = certificates.Validity(datetime.datetime.now(datetime.UTC), days=2, renew_days=1)
        certificates.ensure_certificates(self.folder, wanted, validity)
        (self.folder / "tokens.csv").write_text(f'{self._token},admin,admin,"system:masters"\n')
        address = {"server": self.url, "certificate-authority": str(self.folder / "ca.pem")}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "here", "cluster": address}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "here", "context": {"cluster": "here", "user": "admin"}}],
            "current-context": "here",
        }
        self._kubeconfig.write_text(json.dumps(config))

    def _flags(self, program: str) -> list[str]:
        key = str(self.folder / f"{ACCOUNTS}.key")
        flags = {"bind-address": "127.0.0.1", "secure-port": str(self._ports[program].number)}
        if program == "kube-apiserver":
            flags |= self._store | {
                "advertise-address": "127.0.0.1",
                "endpoint-reconciler-type": "none",  # an endpoint may not be on loopback
                "tls-cert-file": str(self.folder / f"{SERVER}.pem"),
                "tls-private-key-file": str(self.folder / f"{SERVER}.key"),
                "client-ca-file": str(self.folder / "ca.pem"),
                "token-auth-file": str(self.folder / "tokens.csv"),
                "authorization-mode": "RBAC",
                "service-cluster-ip-range": "10.96.0.0/16",
                "service-account-issuer": "https://kubernetes.default.svc",
                "service-account-key-file": str(self.folder / f"{ACCOUNTS}.pem"),
                "service-account-signing-key-file": key,
            }
        else:
            flags |= {name: str(self._kubeconfig) for name in KUBECONFIGS}
        if program == "kube-controller-manager":
            flags["service-account-private-key-file"] = key
            flags["node-monitor-grace-period"] = "1h"  # nodes of objects alone send no heartbeats
        return [f"--{name}={value}" for name, value in flags.items()]

    def start(self, *programs: str) -> None:
        """The programs in this order, all by default; returns when the API server is ready."""
        for program in programs or PROGRAMS[:3]:
            with self.log_path(program).open("ab") as log:
                self._processes[program] = subprocess.Popen(
                    [program, *self._flags(program)], stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            if program == "kube-apiserver":
                wait_until(self._is_ready, "the API server", START_TIMEOUT_S)

    def _is_ready(self) -> bool:
        ended = self._processes["kube-apiserver"].poll()
        assert ended is None, f"ended with {ended}:\n{self.log_path('kube-apiserver').read_text()[-3000:]}"
        time.sleep(0.5)  # kubectl takes its time, too
        return self.run("get", "--raw=/readyz").stdout == "ok"

    def log_path(self, program: str) -> Path:
        return self.folder / f"{program}.log"

    def run(self, *arguments: str, given: str | None = None) -> subprocess.CompletedProcess[str]:
        """kubectl, whatever comes of it."""
        return subprocess.run(
            ["kubectl", f"--kubeconfig={self._kubeconfig}", f"--cache-dir={self.folder / 'cache'}", *arguments],
            input=given,
            capture_output=True,
            text=True,
            timeout=KUBECTL_TIMEOUT_S,
            check=False,
        )

    def request(self, path: str, body: Mapping[str, Any] | None = None) -> HTTPResponse:
        """A GET, or a POST of `body`, without kubectl's startup time and retries. Raises HTTPError."""
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, json.dumps(body).encode() if body else None, headers)
        context = ssl.create_default_context(cafile=self.folder / "ca.pem")
        return urllib.request.urlopen(request, timeout=KUBECTL_TIMEOUT_S, context=context)

    def kubectl(self, *arguments: str, given: str | None = None) -> str:
        """What kubectl prints. It must succeed and warn of nothing."""
        done = self.run(*arguments, given=given)
        assert (done.returncode, done.stderr) == (0, ""), f"kubectl {' '.join(arguments)}: {done.stderr}"
        return done.stdout

    def get(self, *arguments: str) -> dict[str, Any]:
        """Objects as JSON."""
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def apply(self, objects: Sequence[Mapping[str, Any]], *arguments: str) -> str:
        given = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)})
        return self.kubectl("apply", "--filename=-", *arguments, given=given)

    @contextlib.contextmanager
    def following(self, *arguments: str) -> Iterator[Callable[[], list[str]]]:
        """Follows objects from now on; gives what asks for the lines about them so far."""
        path = self.folder / "followed"
        with path.open("wb") as out:
            command = ["kubectl", f"--kubeconfig={self._kubeconfig}", "get", "--watch", *arguments]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out)
            try:
                yield lambda: path.read_text().splitlines()
            finally:
                process.terminate()
                process.wait()

    def stop(self) -> None:
        """All processes, the API server last."""
        for program in reversed(list(self._processes)):
            process = self._processes.pop(program)
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def close(self) -> None:
        try:
            self.stop()
        finally:
            for port in self._ports.values():
                port.release()


@contextlib.contextmanager
def running_control_plane(folder: Path, store: Mapping[str, str], *programs: str) -> Iterator[ControlPlane]:
    """A control plane that is ready; ended on exit."""
    plane = ControlPlane(folder, store)
    try:
        plane.start(*programs)
        yield plane
    finally:
        plane.close()
