"""Members with mTLS and authentication from a cluster secret, and proxies with credentials, set up by `kvorumctl`."""

import contextlib
import json
import shlex
import ssl
import time
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import grpc

from kvorum import TLS, Client
from kvorum.base.net import cluster_secret
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.base.protocol import methods
from kvorum.errors import Status
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.calls import status_of
from tests.kvorum.ctl.in_process import ctl
from tests.servers import COMMON_FLAGS
from tests.upgrade.releases import use_source_tree
from tests.waiting import DEADLINE_S

OK = Status(0, "")
HOST = "127.0.0.1"


class Site(contextlib.ExitStack):
    def __init__(self, directory: Path):
        super().__init__()
        self.directory = directory
        self.secret_file = directory / "cluster.pem"
        self.secret_file.write_text(ClusterSecret.create(time.time()).encode())
        self.members = []
        self.issue("root")
        self.write_member_files()

    @property
    def secret(self):
        return ClusterSecret.parse(self.secret_file.read_bytes())

    def write_member_files(self):
        for name, text in cluster_secret.member_files(self.secret_file.read_bytes(), [HOST], time.time(), 9e6).items():
            (self.directory / "new").write_text(text)
            (self.directory / "new").replace(self.directory / name)

    def new_cluster(self, name="east", size=1, flags=(), tree=None):
        """Not started yet."""
        pair, ca = str(self.directory / "client.pem"), str(self.directory / "client-ca.pem")
        tls = {"cert-file": pair, "key-file": pair, "trusted-ca-file": ca, "client-cert-auth": "true"}
        auth = {} if tree else {"enable-auth": "true"}  # an earlier release lacks the flag
        all_flags = COMMON_FLAGS | tls | auth | {"initial-cluster-token": name} | dict(flags)
        cluster = Cluster(Kind.KVORUM, self.directory / name, size, all_flags)
        self.callback(cluster.close)
        for member in cluster.members:
            use_source_tree(member, tree)
            member.flags |= dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"https://{member.address}")
        return cluster

    def start_cluster(self, *arguments, **options):
        """The first cluster is the default of all commands."""
        cluster = self.new_cluster(*arguments, **options)
        cluster.start()
        self.members = self.members or cluster.members
        return cluster

    def start_proxy(self, name="proxy0", members=None, flags=()):
        if not (self.directory / name).exists():
            self.issue(name, f"--proxy --host {HOST}")
        flags = {"credentials": str(self.directory / name), "endpoints-auto-sync-interval": "1s"} | dict(flags)
        flags.setdefault("shed-after", "0")  # as in `tests.servers.start_proxy`
        endpoints = [f"https://{member.address}" for member in members or self.members]
        return self.enter_context(Proxy(Kind.KVORUM, self.directory, endpoints, flags, name))

    def issue(self, name, options="", out=None):
        line = shlex.join(["secret", "issue", str(self.secret_file), name, f"--out={self.directory / (out or name)}"])
        line += f" {options}"
        self.ctl(line, server=None if self.members else SimpleNamespace(address=f"{HOST}:1"))
        return self.tls(name, out)

    def tls(self, name, out=None):
        directory = self.directory / (out or name)
        return TLS(str(directory / "ca.pem"), str(directory / f"{name}.pem"), str(directory / f"{name}.key"))

    def arguments(self, line, server=None, tls=None):
        """For `kvorumctl`, by default as root at the first member."""
        tls = tls or self.tls("root")
        address = SimpleNamespace(address=f"https://{(server or self.members[0]).address}")
        return address, f"--cacert={tls.ca} --cert={tls.certificate} --key={tls.key} {line}"

    def run(self, line, server=None, tls=None):
        return ctl(*self.arguments(line, server, tls))

    def ctl(self, line, server=None, tls=None):
        status, output, errors = self.run(line, server, tls)
        assert status == 0, errors
        return output

    def json(self, line, **options):
        return json.loads(self.run(f"{line} -w json", **options)[1])

    def add_agents(self, options=""):
        for line in (
            "user add agent-* --pattern",
            "role add agent",
            "role grant-permission agent readwrite /agents/{user}/ --prefix --per-user",
            "role grant-permission agent read /config/ --prefix",
            "user grant-role agent-* agent",
        ):
            self.ctl(f"{options} {line}")

    def client(self, server, tls, **options):
        return self.enter_context(Client([f"https://{server.address}"], tls=tls, timeout=DEADLINE_S, **options))


def grpc_channel(address, tls):
    ca, key, certificate = (Path(path).read_bytes() for path in (tls.ca, tls.key, tls.certificate))
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_retries", 0)]
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(ca, key, certificate), options)


def grpc_call(channel, path, request, metadata=(), *, is_stream=False):
    """The status, and the first response."""
    body = request.SerializeToString()
    try:
        if not is_stream:
            return OK, channel.unary_unary(path)(body, timeout=DEADLINE_S, metadata=metadata)
        responses = channel.stream_stream(path)(iter([body]), timeout=DEADLINE_S, metadata=metadata)
        with contextlib.closing(SimpleNamespace(close=responses.cancel)):
            return OK, next(responses, b"")
    except grpc.RpcError as error:
        return status_of(error), b""


@contextlib.contextmanager
def watching(server, tls, key):
    """A watcher that reads nothing after `created`."""
    with grpc_channel(server.address, tls) as channel:
        request = rpc.WatchRequest(create_request={"key": key, "range_end": key[:-1] + b"0"}).SerializeToString()
        responses = channel.stream_stream(methods.WATCH)(iter([request]), timeout=4 * DEADLINE_S)
        next(responses)
        yield channel


def http_call(address, tls, path, body=None, headers=()):
    """The HTTP status and the first line of the body; status 0 if the connection fails."""
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.certificate, tls.key)
    request = Request(f"https://{address}{path}", body and json.dumps(body).encode(), dict(headers))
    try:
        with urlopen(request, timeout=DEADLINE_S, context=context) as response:
            return response.status, response.readline().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)
