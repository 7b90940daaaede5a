"""Real members that run with --join, and a writer that checks its writes."""

import shlex
import threading
import urllib.error
import urllib.request
from contextlib import ExitStack, closing, contextmanager

from kvorum import TLS, Client, EtcdError, Unavailable
from kvorum.embed.ports import Port
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.replicas import tool_path
from tests import commands
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS
from tests.waiting import DEADLINE_S, wait_for

JOIN_FLAGS = ("join", "address")


class Machine(Server):
    """A member with only the flags that the manual gives it, and those in `flags`."""

    def __init__(self, directory, port, metrics_port):
        super().__init__(Kind.KVORUM, directory, name=f"127.0.0.1:{port}")
        self._ports = [port, port + 1]
        self.metrics_url = f"http://127.0.0.1:{metrics_port}"
        self.tls = None
        self.is_static = False
        """It runs with etcd's flags instead of --join."""

    def _scheme(self, side):
        return "https" if self.tls else "http"

    def _all_flags(self):
        own = {"address": self.address, "data-dir": str(self.data_dir), "listen-metrics-urls": self.metrics_url}
        flags = own | self.flags
        if self.is_static:
            return {name: value for name, value in (super()._all_flags() | flags).items() if name not in JOIN_FLAGS}
        return flags

    def get(self, path):
        """The status and body of a response from the metrics port; status 0 if there is none."""
        try:
            with urllib.request.urlopen(self.metrics_url + path, timeout=DEADLINE_S) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def wait_until_waiting(self, reason):
        try:
            wait_for(lambda: "the member is waiting" in (text := self.get("/readyz")[1]) and reason in text)
        except TimeoutError:
            raise AssertionError(f"{self.get('/readyz')}\n{self.log_tail(15)}") from None

    def restart_empty(self):
        self.kill()
        self.wipe()
        self.launch()

    @property
    def discarded(self):
        return sorted(path.name for path in self.data_dir.glob("discarded-*"))


class Machines:
    """`members` are listed in --join. The certificate is root's if there is a secret."""

    def __init__(self, stack, directory, size, flags, secure):
        self._stack, self.directory, self._flags = stack, directory, {**COMMON_FLAGS, **FAST_ELECTIONS, **flags}
        self.tls, self.tls_flags = None, []
        if secure:
            self.secret = self._flags["cluster-secret"] = str(directory / "cluster.pem")
            commands.run([tool_path("kvorumctl"), "secret", "create", self.secret])
            self.tls = self.issue("root")
            self.tls_flags = flags_of(self.tls)
        self.members = []
        self.members = [self.new_machine() for _ in range(size)]
        for member in self.members:
            member.flags["join"] = self.addresses
        self.client = stack.enter_context(Client([m.endpoint for m in self.members], tls=self.tls, timeout=DEADLINE_S))

    @property
    def addresses(self):
        return ",".join(member.address for member in self.members)

    def issue(self, name, *flags):
        out = self.directory / name
        commands.run([tool_path("kvorumctl"), "secret", "issue", self.secret, name, f"--out={out}", *flags])
        return TLS(out / "ca.pem", out / f"{name}.pem", out / f"{name}.key")

    def new_machine(self):
        port = reserve_address(self._stack).number
        metrics_port = self._stack.enter_context(Port()).number
        machine = self._stack.enter_context(closing(Machine(self.directory / str(port), port, metrics_port)))
        machine.flags, machine.tls = {**self._flags, "join": self.addresses}, self.tls
        return machine

    def command(self, line, member=None):
        endpoints = f"--endpoints={member.address if member else self.addresses}"
        return [tool_path("kvorumctl"), endpoints, *self.tls_flags, *commands.TIMEOUTS, *shlex.split(line)]

    def ctl(self, line, member=None, status=0):
        return commands.output(self.command(line, member), status)

    def create(self):
        for member in self.members:
            member.launch()
        result = commands.run(self.command(f"cluster init --wait={DEADLINE_S:.0f}s", self.members[0]))
        # If a member stalls during the commit, the call fails, and its retry finds the cluster that it has created.
        was_retried = "Retrying" in result.stderr and "exists already" in result.stdout
        assert "Created cluster" in result.stdout or was_retried, result
        for member in self.members:
            member.wait_ready(DEADLINE_S)

    def voters(self):
        """IDs by name."""
        try:
            return {member.name: member.id for member in self.client.members(timeout=5) if not member.learner}
        except EtcdError:
            return {}

    def id_of(self, member):
        return next(listed.id for listed in self.client.members() if listed.name == member.name)

    def leader(self):
        found = []

        def find():
            found[:] = [member for member in self.members if "\netcd_server_is_leader 1" in member.get("/metrics")[1]]
            return len(found) == 1

        wait_for(find)
        return found[0]

    def wait_until_voter(self, member, old_id=None):
        try:
            wait_for(lambda: self.voters().get(member.name, old_id) != old_id and member.get("/readyz")[0] == 200)
        except TimeoutError:
            raise AssertionError(f"{member.get('/readyz')}\n{member.log_tail(15)}") from None

    def assert_hashes_equal(self):
        revision = self.client.put("last", "").revision
        for member in self.members:
            wait_for(lambda member=member: self.client.status(member.endpoint).revision >= revision)
        assert len({self.client.hash_keys(member.endpoint, revision=revision).hash for member in self.members}) == 1


def put_despite_elections(client, key, value):
    """Writes a test's data, and returns its revision. With FAST_ELECTIONS, a stall can lose a write in flight."""
    for _ in range(2):
        try:
            return client.put(key, value).revision
        except Unavailable as error:
            if not error.maybe_applied:
                raise
    return client.put(key, value).revision


def reserve_address(stack):
    """Reserves a client port and the peer port above it."""
    ports = [stack.enter_context(Port())]
    while len(ports) < 2 or ports[-1].number != ports[-2].number + 1:
        ports.append(stack.enter_context(Port()))
    return ports[-2]


def restore(member, snapshot, *flags):
    """Makes `member` a cluster of one, which the others join."""
    own = [f"--data-dir={member.data_dir}", f"--name={member.name}"]
    urls = [f"--initial-cluster={member.name}={member.peer_url}", f"--initial-advertise-peer-urls={member.peer_url}"]
    commands.run([tool_path("kvorumutl"), "snapshot", "restore", str(snapshot), *own, *urls, *flags])


def flags_of(tls):
    return [f"--cacert={tls.ca}", f"--cert={tls.certificate}", f"--key={tls.key}"]


@contextmanager
def machines(directory, size=3, flags=None, *, secure=True):
    """Yields machines on which nothing runs yet."""
    with ExitStack() as stack:
        yield Machines(stack, directory, size, flags or {}, secure)


@contextmanager
def checked_writes(client, prefix="checked/"):
    """Writes during the block, and then checks that every acknowledged write is there."""
    acknowledged, stopped = set(), threading.Event()

    def write():
        for number in range(100_000):
            if stopped.wait(0.05):
                return
            try:
                client.put(f"{prefix}{number}", "x", timeout=5)
            except EtcdError:
                continue  # its outcome is unknown
            acknowledged.add(f"{prefix}{number}".encode())

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    assert acknowledged and acknowledged <= {kv.key for kv in client.scan(prefix=prefix)}
