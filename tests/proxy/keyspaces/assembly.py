"""A proxy's tenants and callers, with catalogs and connections that need no I/O."""

from types import SimpleNamespace

from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.peer import Peer
from kvorum.errors import ApiError
from kvorum.pb.operator_pb2 import CatalogEntry, Settings
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.keyspaces.catalog import CatalogTenants
from kvorum.proxy.keyspaces.cluster import PollState
from kvorum.proxy.settings.namespaces_file import parse_namespaces_file
from kvorum.proxy.tenants.routing import Copy, Route
from kvorum.proxy.tenants.shares import SharePool
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.tenants.tokens import Tokens


def copy(cluster="east", state="ACTIVE", epoch=1, lineage=1, **settings):
    route = Route(cluster, len(cluster) + ord(cluster[0]), 7, lineage, epoch)
    return Copy(route, CatalogEntry.State.Value(state), 1, Settings(**settings).SerializeToString())


class Proxy:
    def __init__(self, serves_catalog=True, has_credentials=False):
        self.tenants = Tenants(lambda: 0.0, serves_catalog=serves_catalog)
        self.tenants.share_pools = {name: SharePool(1, lambda: 0.0, lambda: None) for name in ("east", "west")}
        self.tenants.is_loaded = True
        self.callers = Callers(b"", self.tenants, Tokens(None), has_credentials=has_credentials)
        self.callers.check_clients = lambda _session: [client.check() for client in self.clients]
        self.clients = []

    def load(self, *entries):
        self.tenants.apply(parse_namespaces_file(f"tenants: [{', '.join(entries)}]", "file", needs_tenants=False))

    def poll(self, name, *copies):
        self.tenants.on_listings_changed(self.tenants.directory.update(name, copies))

    def find(self, common_name=None, authority="proxy:1", certificate=b"new"):
        try:
            tenant = self.tenants.find_keyspace_tenant(connection(common_name, certificate), authority)
        except ApiError as error:
            return error.status.message
        return tenant and tenant.keyspace

    def open(self, common_name=None, authority="proxy:1", certificate=b"new"):
        """Returns a list that gets the status with which the stream is closed."""
        client = Client(self, common_name, certificate)
        client.streams = client.resolve(authority).tenant.streams
        client.streams[client] = client.close_stream
        return client.closed

    def catalog(self, **clusters):
        """Needs a running loop."""
        logger = Logger((), Level.FATAL, LogFormat.JSON)
        return CatalogTenants(self.tenants, clusters, logger, is_first_worker=True, on_removed=lambda _: None)


class Client:
    """A connection with at most one stream, which the proxy checks as a server would."""

    def __init__(self, proxy, common_name="cn", certificate=b"new", mark=None):
        self.peer = Peer("", common_name, certificate, is_grpc=True, tenant=mark)
        self.callers, self.streams, self.closed = proxy.callers, {}, []
        proxy.clients.append(self)
        self.check()

    def check(self):
        session = self.peer.session
        session.denial = session.denial or self.callers.denial_of(self.peer)
        if session.denial and self in self.streams:
            self.close_stream(session.denial)

    def close_stream(self, status):
        self.closed.append(status)
        del self.streams[self]

    def resolve(self, authority):
        return self.callers.resolve(self.peer, SimpleNamespace(path="", metadata={}, authority=authority))

    def call(self, authority="proxy:1"):
        """The keyspace with the prefix, or the error."""
        try:
            caller = self.resolve(authority)
        except ApiError as error:
            return error.status
        return caller.keyspace + caller.prefix.decode()


def connection(common_name, certificate):
    return Peer("", common_name, certificate)


def cluster(**fields):
    """A Cluster whose latest poll found no keyspace."""
    defaults = {"copies": {}, "poll_state": PollState.SUCCEEDED, "has_been_read": True, "has_no_catalog": False}
    fake = SimpleNamespace(**defaults | fields, is_outdated=lambda _name, _since: False)
    fake.read_again = lambda: setattr(fake, "has_been_read", False)
    return fake
