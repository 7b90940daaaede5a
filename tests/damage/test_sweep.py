"""The damage sweep: damages one file of a member's data directory, then reads everything by every access path.

Each result must be the undamaged member's, or an explicit error. `make damage` runs 500 cases with a fresh seed.
"""

import errno
import itertools
import os
import re
import shutil
import subprocess
import time
from contextlib import closing, suppress
from hashlib import sha256
from http.client import IncompleteRead
from random import Random

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.urls import parse_urls
from kvorum.errors import ApiError, Code
from kvorum.node.apply.maintenance.scheduler import TICK_S
from kvorum.node.apply.snapshots.etcd_export import cluster_buckets
from kvorum.pb import rpc_pb2 as rpc
from kvorum.utl.files import file_errors
from kvorum.utl.new_member import NewMember
from kvorum.utl.restore_store import Source, restore_store
from kvorum.utl.stopped_member import read_store
from loadtest.harness.cluster import RejectedError, call_json
from loadtest.harness.launcher import Kind, Server
from tests.calls import Api
from tests.damage.faults import fingerprint, flip_bit
from tests.kvorum.utl.commands import LEASE, TOOLS, restore, save
from tests.metrics import read_metrics
from tests.node.apply.fakes import LogCapture
from tests.seeds import rounds, seed
from tests.v2 import V2
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.rounds]

CASES = rounds(16)
FLAGS = {"front-workers": "1", "enable-v2": "true"}
V2_KEYS = [f"/d{n % 5}/e{n % 3}/k{n}" for n in range(60)]
ALL = {"key": b"\0", "range_end": b"\0"}
LIMITS = itertools.count(1000)
LARGE = {"key": b"z", "range_end": b"{"}
DAMAGES = ("flip", "truncate", "delete", "EIO")
HISTORIES = ("restored", "killed", "never flushed")
DATA_FILE_KINDS = ("db/N.sst", "wal/N-N.wal", "db/MANIFEST-N", "db/N.blob", "db/N.sst", "db/N.blob")
"""Kinds of files that every other round damages; the rounds between go through all kinds."""


def write_test_data(server, random):
    with Api(server.address) as api:
        api.status(rpc.LeaseGrantRequest(ID=LEASE, TTL=3600))
        api(rpc.AuthRoleAddRequest(name=f"role{random.random()}"))
        for _ in range(10):
            puts = [
                rpc.PutRequest(
                    key=b"k%04d" % n, value=random.randbytes(100 if n % 10 else 1500), lease=LEASE * (n % 9 == 0)
                )
                for n in random.sample(range(2000), 100)
            ]
            api(rpc.TxnRequest(success=[{"request_put": put} for put in puts]))
        prefix = b"z%d/" % random.getrandbits(32)  # earlier rounds' values stay live, and are flushed
        for first in (0, 20, 40, 60) * 2:
            puts = [{"key": prefix + b"%02d" % n, "value": random.randbytes(4000)} for n in range(first, first + 20)]
            api(rpc.TxnRequest(success=[{"request_put": put} for put in puts]))
        api(rpc.DeleteRangeRequest(key=b"k010", range_end=b"k012"))
    with V2(server.address) as v2:
        for n, key in enumerate(random.sample(V2_KEYS, 40)):
            ttl = "" if n % 4 else 10**6
            assert v2.set(key, random.randbytes(100 if n % 5 else 1500).hex(), ttl=ttl).status in (200, 201)
        assert v2.call("PUT", f"auth/roles/{(role := str(random.random()))}", json={"role": role}).status == 201
        assert v2.set("/last", "").status in (200, 201)


def v2_access_paths(address):
    """The v2 reads and the v2 writes. Status 500 is an explicit error; any other is a result."""

    def call(method, path, **params):
        with V2(address) as v2:
            response = v2.call(method, path, params)
        if response.status == 500:
            assert b"timed out" not in response.body, f"{path} hangs"
            raise RejectedError(500, response.body.decode())
        return response.status, response.headers["X-Etcd-Index"], re.sub(rb',"ttl":\d+', b"", response.body)

    def watch():
        last, events = int(call("GET", "keys/last")[1]), []
        with V2(address) as v2, v2.open("keys", {"waitIndex": 4, "recursive": "true", "stream": "true"}) as stream:
            while not events or events[-1].get("node", {}).get("modifiedIndex", last) < last:
                if (event := stream.next()) is None or stream.status == 500:
                    raise RejectedError(500, "the watch has ended")
                events.append(event)
        return events

    reads = {
        "v2 list": lambda: call("GET", "keys", recursive="true", sorted="true", quorum="true"),
        "v2 get": lambda: [call("GET", f"keys{key}") for key in (*V2_KEYS[::4], "/d1", "/absent")],
        "v2 roles": lambda: call("GET", "auth/roles"),
        "v2 watch": watch,
    }
    writes = {
        "v2 swap": lambda: [call("PUT", f"keys{key}", prevValue="other") for key in V2_KEYS[::7]],
        "v2 delete": lambda: [call("DELETE", "keys/d2", recursive="true"), call("GET", "keys", recursive="true")],
    }
    return reads, writes


def access_paths(api, revision):
    """Every access path to the data, by name; those that write come last."""

    def call(request):
        response = api(request)
        return response.header.revision, [value for field, value in response.ListFields() if field.name != "header"]

    def watch():
        events = []
        request = rpc.WatchRequest(create_request={**ALL, "start_revision": 1, "prev_kv": True})
        with api.watch() as stream:
            stream.send(request)
            try:
                stream.wait(lambda replies: any(r.events and r.events[-1].kv.mod_revision == revision for r in replies))
            except AssertionError:
                raise ApiError(stream.wait_closed(1)) from None
            stream.wait(lambda replies: events.extend(event for r in replies for event in r.events) or True)
        return events

    def by_reference(read):
        """The first reads make apply index the blob files, at its next tick."""
        time.sleep(max(0.0, indexed_at - time.monotonic()))
        return read()

    def range_after(request):
        api(request)
        return call(rpc.RangeRequest(**ALL))

    compare = rpc.Compare(**ALL, target="VERSION", result="LESS", version=3)
    v2_reads, v2_writes = v2_access_paths(api.address)
    indexed_at = time.monotonic() + 1.3 * TICK_S
    large_json = {"key": "eg==", "range_end": "ew=="}
    return {
        "large": lambda: call(rpc.RangeRequest(**LARGE)),
        **v2_reads,
        "range": lambda: call(rpc.RangeRequest(**ALL)),
        "descending": lambda: call(rpc.RangeRequest(**ALL, sort_order="DESCEND", serializable=True)),
        "count": lambda: call(rpc.RangeRequest(**ALL, count_only=True)),
        "past": lambda: [call(rpc.RangeRequest(**ALL, revision=past_revision)) for past_revision in (5, revision - 1)],
        "get": lambda: [call(rpc.RangeRequest(key=b"k%04d" % n, revision=n % 2 * 9)) for n in range(0, 2000, 67)],
        "stream": lambda: [kv for part in api.stream(rpc.RangeRequest(**ALL)) for kv in part.range_response.kvs],
        "txn": lambda: call(rpc.TxnRequest(compare=[compare], failure=[{"request_range": ALL}])),
        "JSON": lambda: call_json(api.address, "/v3/kv/range", {"key": "AA==", "range_end": "AA=="}, 30).get("kvs"),
        "hash": lambda: call(rpc.HashKVRequest()),
        "lease": lambda: sorted(api(rpc.LeaseTimeToLiveRequest(ID=LEASE, keys=True)).keys),
        "roles": lambda: call(rpc.AuthRoleListRequest()),
        "snapshot": lambda: sha256(b"".join(part.blob for part in api.stream(rpc.SnapshotRequest()))).digest(),
        "watch": watch,
        "referenced": lambda: by_reference(lambda: call(rpc.RangeRequest(**LARGE, limit=999))),
        "referenced JSON": lambda: call_json(api.address, "/v3/kv/range", large_json, 30).get("kvs"),
        "referenced watch": watch,
        "compact": lambda: range_after(rpc.CompactionRequest(revision=revision)),
        "defragment": lambda: range_after(rpc.DefragmentRequest()),
        "delete": lambda: call(rpc.DeleteRangeRequest(**ALL, prev_kv=True)),
        **v2_writes,
    }


def restored_rows(data_dir):
    urls = parse_urls("http://127.0.0.1:2380")
    target = data_dir.with_name("restored")
    with file_errors("open"):
        member = NewMember("m", str(target), "", {"m": urls}, "token", urls)
        restore_store(Source(data_dir, "", 5), member, 0, None, LogCapture().logger)
    with read_store(target / "member" / "db") as store:
        rows = {name: list(rows) for name, rows in cluster_buckets(store)}
    shutil.rmtree(target)
    return rows


def copy_sparse(source, target):
    subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)


def has_sent_references(server):
    return any(value for name, value in read_metrics(server.address).items() if "referenced_values" in name)


class IntactMember:
    """An intact data directory, and the result of every access path on it."""

    def __init__(self, directory, history):
        random = Random(history)
        with closing(Server(Kind.KVORUM, directory, FLAGS)) as server:
            server.start()
            write_test_data(server, random)
            if history == "restored":
                snapshot = save(server.address, directory / "snapshot")
                server.stop()
                server.wipe()
                assert restore(Kind.KVORUM, snapshot, server, "--bump-revision=0").returncode == 0
                server.start()
                write_test_data(server, random)
                server.stop()
            else:
                for _ in range(2 if history == "killed" else 0):
                    server.restart()
                    write_test_data(server, random)
                server.kill()
            self.data_dir = directory / "original"
            copy_sparse(server.data_dir, self.data_dir)
            (self.data_dir / "member" / "run").unlink(missing_ok=True)
            server.start()
            with Api(server.address) as api:
                self.revision = api(rpc.StatusRequest()).header.revision
                if history != "never flushed":
                    wait_for(lambda: api(rpc.RangeRequest(**LARGE, limit=next(LIMITS))) and has_sent_references(server))
                self.results = {name: read() for name, read in access_paths(api, self.revision).items()}
        self.rows = restored_rows(self.data_dir)
        assert len(self.rows[b"key"]) == len(self.results["watch"])
        assert self.results["v2 list"][0] == 200 and len(self.results["v2 watch"]) > 40 and self.rows[b"kvorum_v2"]
        self.files = {}
        member = self.data_dir / "member"
        for path in sorted(path.relative_to(member) for path in member.rglob("*") if path.is_file()):
            self.files.setdefault(re.sub(r"[0-9a-f]{6,}", "N", str(path)), []).append(path)


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    return [IntactMember(tmp_path_factory.mktemp("original"), history) for history in HISTORIES]


def choose_kind(originals, number):
    all_kinds = sorted({kind for original in originals for kind in original.files})
    kinds = itertools.chain.from_iterable(zip(itertools.cycle(DATA_FILE_KINDS), itertools.cycle(all_kinds)))
    return next(itertools.islice(kinds, number // len(DAMAGES), None))


def damage_file(path, damage, random, io_errors):
    offset = random.randrange(len(path.read_bytes()[: 1 << 22].rstrip(b"\0")) or 1)  # not a segment's unused part
    if damage == "EIO":
        io_errors.inject("r", errno.EIO, f"/{path.name}")
    elif damage == "delete":
        path.unlink()
    elif damage == "truncate":
        os.truncate(path, offset)
    elif path.stat().st_size:
        flip_bit(path, offset, random.randrange(8))
    else:
        path.write_bytes(random.randbytes(40))


def failed_access_paths(server, original):
    """Checks the result of every access path; returns the names of those that failed with an error."""
    failed = []
    with Api(server.address) as api:
        for name, read in access_paths(api, original.revision).items():
            if name == "defragment":
                assert server.is_ready() and server.ready_count() == 1 and api(rpc.StatusRequest()), "it survives reads"
            try:
                is_correct = read() == original.results[name]
            except ApiError as error:
                assert error.status.code != Code.DEADLINE_EXCEEDED, f"{name} hangs"
                failed.append(name)
            except RejectedError, ConnectionError, IncompleteRead:
                failed.append(name)
            else:
                assert is_correct, f"{name} returned wrong data"
    return failed


@pytest.fixture
def server(tmp_path, io_errors):
    with closing(Server(Kind.KVORUM, tmp_path, FLAGS)) as server:
        server.environment |= io_errors.environment
        yield server
        if server.running:
            server.kill()
        server.wipe()


@pytest.mark.parametrize("number", range(CASES))
@pytest.mark.full
def test_damaged_file_yields_correct_data_or_explicit_error(number, originals, server, io_errors):
    sweep_seed = seed()
    random = Random(f"{sweep_seed} {number}")
    kind, damage = choose_kind(originals, number), DAMAGES[number % len(DAMAGES)]
    original = random.choice([original for original in originals if kind in original.files])
    path = server.data_dir / "member" / random.choice(original.files[kind])
    while_running = kind in ("db/N.sst", "db/N.blob") and random.random() < 0.5
    print(f"--seed={sweep_seed}: {damage} {path}, {while_running=}")
    copy_sparse(original.data_dir, server.data_dir)
    if while_running:
        server.start()
    damage_file(path, damage, random, io_errors)
    is_verified = False
    if not while_running:
        before = fingerprint(server.data_dir)
        verify = [*TOOLS[Kind.KVORUM], "verify", server.data_dir]
        environment = os.environ | io_errors.environment
        verdict = subprocess.run(verify, capture_output=True, text=True, env=environment, timeout=2 * DEADLINE_S)
        is_verified = verdict.returncode == 0
        assert is_verified or "FAILED" in verdict.stdout, verdict.stderr
        with suppress(CommandFailed):
            is_correct = restored_rows(server.data_dir) == original.rows
            assert is_correct, "restore returned wrong data"
        try:
            server.start()
        except RuntimeError:
            assert server.log_records('"level":"fatal"')
            assert not is_verified
            assert fingerprint(server.data_dir) == before
            return
    if failed := failed_access_paths(server, original):
        print(f"explicit errors: {failed}")
        assert not is_verified
        assert server.log_records(path.name), "the log names the file"
