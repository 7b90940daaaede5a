"""A Kubernetes control plane on a kvorum cluster: API server, controllers and scheduler, without nodes.

Everything listens only on loopback. The programs come from PATH.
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
    """An API server with its controllers and scheduler. Files and logs are in `folder`."""

    def __init__(self, folder: Path, etcd_flags: Mapping[str, str]) -> None:
        """`etcd_flags` are the API server's `--etcd-…` flags."""
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self._etcd_flags = dict(etcd_flags)
        self._ports = {program: Port() for program in PROGRAMS[:3]}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.url = f"https://127.0.0.1:{self._ports['kube-apiserver'].number}"
        self._token = secrets.token_hex(16)
        self._kubeconfig = folder / "kubeconfig"
        self._write_files()

    def _write_files(self) -> None:
        specs = [certificates.CertificateSpec(SERVER, ("127.0.0.1",)), certificates.CertificateSpec(ACCOUNTS, ())]
        validity = certificates.Validity(datetime.datetime.now(datetime.UTC), days=2, renew_days=1)
        certificates.ensure_certificates(self.folder, specs, validity)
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
            flags |= self._etcd_flags | {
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
            flags["node-monitor-grace-period"] = "1h"  # the fake nodes send no heartbeats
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
        exit_code = self._processes["kube-apiserver"].poll()
        assert exit_code is None, f"ended with {exit_code}:\n{self.log_path('kube-apiserver').read_text()[-3000:]}"
        time.sleep(0.5)  # kubectl takes its time, too
        return self.run_kubectl("get", "--raw=/readyz").stdout == "ok"

    def log_path(self, program: str) -> Path:
        return self.folder / f"{program}.log"

    def run_kubectl(self, *arguments: str, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
        """Does not check the exit status."""
        return subprocess.run(
            ["kubectl", f"--kubeconfig={self._kubeconfig}", f"--cache-dir={self.folder / 'cache'}", *arguments],
            input=stdin,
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

    def kubectl(self, *arguments: str, stdin: str | None = None) -> str:
        """Returns stdout. kubectl must succeed without warnings."""
        result = self.run_kubectl(*arguments, stdin=stdin)
        assert (result.returncode, result.stderr) == (0, ""), f"kubectl {' '.join(arguments)}: {result.stderr}"
        return result.stdout

    def get(self, *arguments: str) -> dict[str, Any]:
        """Objects as JSON."""
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def apply(self, objects: Sequence[Mapping[str, Any]], *arguments: str) -> str:
        stdin = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)})
        return self.kubectl("apply", "--filename=-", *arguments, stdin=stdin)

    @contextlib.contextmanager
    def watching(self, *arguments: str) -> Iterator[Callable[[], list[str]]]:
        """Runs `kubectl get --watch`; yields a function that returns the lines so far."""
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
def running_control_plane(folder: Path, etcd_flags: Mapping[str, str], *programs: str) -> Iterator[ControlPlane]:
    """Yields once it is ready."""
    plane = ControlPlane(folder, etcd_flags)
    try:
        plane.start(*programs)
        yield plane
    finally:
        plane.close()
