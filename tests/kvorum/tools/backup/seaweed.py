"""SeaweedFS as a real S3 server on loopback. KVORUM_WEED names its program, if `weed` is not on PATH.

Clients always get static credentials and an endpoint: without them, obstore would contact a cloud's metadata address.
"""

import contextlib
import hashlib
import hmac
import http.client
import json
import os
import shutil
import tempfile
import time
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import certifi
import pytest

from kvorum.embed.process_group import ProcessGroup
from loadtest.harness.launcher import Port, wait_until

WEED = os.environ.get("KVORUM_WEED") or shutil.which("weed")
needs_seaweed = pytest.mark.skipif(WEED is None, reason="needs weed on PATH or in KVORUM_WEED (conda-forge: seaweedfs)")

SECRET = "secret-of-the-tests"
PERMISSIONS = {"ADMINKEY": ["Admin", "Read", "Write", "List"], "READERKEY": ["Read", "List"]}
SERVERS = ("master", "volume", "filer", "s3")
START_TIMEOUT_S = 120
RETENTION = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    b"<Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
)


def use_endpoint(monkeypatch: pytest.MonkeyPatch, address: str, key_id: str = "ADMINKEY") -> None:
    """Points obstore, in this process and its children, at an S3 server on loopback."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{address}")
    monkeypatch.setenv("SSL_CERT_FILE", certifi.where())  # obstore needs a CA even for plain HTTP
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key_id)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)


class Seaweed:
    def __init__(self, address: str) -> None:
        self.address = address

    def create_bucket(self, name: str, *, locked: bool = False) -> None:
        headers = {"x-amz-bucket-object-lock-enabled": "true"} if locked else {}
        assert self.request("PUT", f"/{name}", headers=headers)[0] == 200
        if locked:
            digest = b64encode(hashlib.md5(RETENTION).digest()).decode()
            assert self.request("PUT", f"/{name}", "object-lock=", RETENTION, {"content-md5": digest})[0] == 200
        # A new server takes 15 s to give a bucket its volumes, which is too close to the timeout of a put.
        assert self.request("PUT", f"/{name}/first", body=b"x")[0] == 200

    def request(self, method, path, query="", body=b"", headers=None) -> tuple[int, bytes]:
        """The status and body of a request with Signature Version 4, for what obstore cannot do."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        digest = hashlib.sha256(body).hexdigest()
        headers = {"host": self.address, "x-amz-content-sha256": digest, "x-amz-date": now, **(headers or {})}
        names = ";".join(sorted(headers))
        lines = [method, path, query, *(f"{name}:{headers[name]}" for name in sorted(headers)), "", names, digest]
        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        text = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n" + hashlib.sha256("\n".join(lines).encode()).hexdigest()
        signature = f"AWS4{SECRET}".encode()
        for part in (*scope.split("/"), text):
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential=ADMINKEY/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
        )
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=START_TIMEOUT_S)) as connection:
            connection.request(method, f"{path}?{query}" if query else path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def accepts_writes(self) -> bool:
        with contextlib.suppress(OSError, http.client.HTTPException):
            self.request("PUT", "/ready")
            return self.request("PUT", "/ready/object", body=b"x")[0] == 200
        return False


@contextlib.contextmanager
def running_seaweed() -> Iterator[Seaweed]:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="seaweed-")))
        identities = [
            {"name": key_id, "credentials": [{"accessKey": key_id, "secretKey": SECRET}], "actions": actions}
            for key_id, actions in PERMISSIONS.items()
        ]
        (directory / "s3.json").write_text(json.dumps({"identities": identities}))
        flags = {
            f"{server}.{port}": stack.enter_context(Port()).number
            for server in SERVERS
            for port in ("port", "port.grpc")
        } | {
            "ip": "127.0.0.1",
            "ip.bind": "127.0.0.1",
            "master.telemetry": "false",
            "s3.port.iceberg": 0,
            "dir": directory,
            "s3": "true",
            "s3.config": directory / "s3.json",
            "filer.localSocket": directory / "filer.sock",
            "s3.localSocket": directory / "s3.sock",
            "master.peers": "none",
            "master.volumeSizeLimitMB": 64,
            "volume.max": 100,
            "volume.minFreeSpace": "1MiB",
        }
        command = [str(WEED), "-logtostderr", "server", *(f"-{name}={value}" for name, value in flags.items())]
        for name in SERVERS:  # it has no flag for these
            socket_path = Path(f"/tmp/seaweedfs-{name}-grpc-{flags[f'{name}.port.grpc']}.sock")
            stack.callback(socket_path.unlink, missing_ok=True)
        log_path = directory / "log"
        group = ProcessGroup(command, {"HOME": str(directory)}, stack.enter_context(log_path.open("wb")))
        stack.callback(group.kill)
        server = Seaweed(f"127.0.0.1:{flags['s3.port']}")
        wait_until(lambda: group.root.poll() is not None or server.accepts_writes(), "SeaweedFS", START_TIMEOUT_S)
        assert group.root.poll() is None, log_path.read_text()
        yield server
