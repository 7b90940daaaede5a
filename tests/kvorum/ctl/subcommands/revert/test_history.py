"""`revert` from history, against servers with small limits."""

import json
import random
from functools import partial

import pytest

from kvorum import AsyncClient, Busy, Put, Unavailable, errors
from kvorum.base.protocol import methods
from kvorum.ctl import long_jobs
from kvorum.ctl.subcommands.revert.plan import Difference, Write
from kvorum.ctl.subcommands.revert.report import describe_values
from kvorum.errors import Code
from loadtest.harness.launcher import Kind
from tests.auth import enable_auth
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.seeds import rounds
from tests.servers import start, start_in_process, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

MAX_OPS = 10
MAX_BYTES = 20_000


@pytest.fixture(scope="module", params=Kind)
def server(request):
    with start(request.param, {"max-txn-ops": str(MAX_OPS), "max-request-bytes": str(MAX_BYTES)}) as server:
        yield server


@pytest.fixture
def db(server):
    with server.client(timeout=DEADLINE_S) as db:
        db.delete(prefix="")
        yield db


def contents(db):
    return {item.key: (item.value, item.lease) for item in db.scan(prefix="")}


def fill(db, count, value="old", prefix="k/"):
    """Returns the last revision."""
    puts = [Put(f"{prefix}{number:03}", value) for number in range(count)]
    step = max(1, min(MAX_OPS, MAX_BYTES // 2 // len(value)))
    return [db.txn(then=puts[first : first + step]).revision for first in range(0, count, step)][-1]


def intercept_writes(monkeypatch, handle):
    """`handle(number, send)` replaces each transaction that writes."""
    send = AsyncClient.call
    numbers = iter(range(1, 1000))

    async def call(client, method, request, **options):
        if method.path == methods.TXN and request.compare and request.success:
            return await handle(next(numbers), lambda: send(client, method, request, **options))
        return await send(client, method, request, **options)

    monkeypatch.setattr(AsyncClient, "call", call)


@pytest.mark.slow
def test_key_that_never_existed_gets_a_hint_to_add_prefix(server, db):
    revision = db.put("app/a", "old").revision
    result = ctl(server, f"revert app/ --to-revision={revision}")
    assert result.status == 0 and "add --prefix" in result.errors
    assert ctl(server, f"revert app/a --to-revision={revision}").errors == ""


@pytest.mark.slow
def test_differences_are_shown_and_written_in_one_revision_after_confirmation(server, db):
    for key in ("k/changed", "k/same", "k/rewritten", b"k/\xff\n", "outside"):
        revision = db.put(key, "old").revision
    db.delete(b"k/\xff\n")
    for key, value in (("k/changed", b"\0"), ("k/new", ""), ("k/rewritten", "old"), ("outside", "new")):
        last = db.put(key, value).revision
    command = f"revert k/ --prefix --to-revision={revision}"
    damaged = contents(db)
    plan = (
        'update "k/changed": "\\x00" -> "old"\n'
        'delete "k/new": ""\n'
        'create "k/\\xff\\x0a": "old"\n'
        f"Reverting to revision {revision} takes 1 transaction: create 1, update 1, delete 1.\n"
    )
    assert ctl(server, f"{command} --dry-run --yes") == (0, plan, "")
    for response in ("no\n", ""):
        result = ctl(server, command, lambda response=response: response)
        assert result[:2] == (1, plan) and "not confirmed" in result.errors
    assert contents(db) == damaged

    assert ctl(server, command, lambda: "yes\n")[:2] == (0, f"{plan}Reverted 3 keys.\n")
    with db.watch(prefix="", after=last) as watch:
        assert [event.kind for event in next(iter(watch)).events] == ["put", "delete", "put"]
    assert db.get("outside").text == "new"
    assert ctl(server, command) == (0, f"Nothing to revert to revision {revision}.\n", "")


@pytest.mark.slow
def test_single_key_is_reverted_without_its_prefix_and_reported_as_json(server, db):
    db.put("k2", "old")
    revision = db.put("k", "old").revision
    db.delete(prefix="")
    result = ctl(server, f"revert k --to-revision={revision} --yes -w json")
    assert list(map(json.loads, result.out.splitlines())) == [
        {"action": "create", "key": "k", "values": '"old"'},
        {"to_revision": revision, "create": 1, "update": 0, "delete": 0, "skip": 0, "transactions": 1},
        {"reverted": 1, "skipped": 0},
    ]
    assert contents(db) == {b"k": (b"old", 0)}


@pytest.mark.slow
@pytest.mark.rounds
def test_random_history_is_reverted_to_any_revision(server, db):
    keys = [bytes(random.choices(b"\0a/\xff", k=random.randint(1, 3))) for _ in range(40)]
    leases = [0, 0, db.grant_lease(600)]
    states = {}
    for _ in range(60):
        if random.random() < 0.1:
            revision = db.delete(prefix=random.choice(keys)[:1]).revision
        else:
            revision = db.put(random.choice(keys), random.choice(["", "a"]), lease=random.choice(leases)).revision
        states[revision] = contents(db)
    for revision in random.sample(sorted(states), rounds(24)):
        assert ctl(server, f"revert '' --prefix --to-revision={revision} --yes").status == 0
        assert contents(db) == states[revision]


@pytest.mark.slow
def test_keys_changed_after_they_were_shown_are_named_and_a_rerun_converges(server, db):
    revision = fill(db, 25)
    expected = contents(db)
    db.delete(start="k/000", end="k/020")
    db.put("k/021", "wrong")
    db.put("k/extra", "wrong")

    def write_concurrently():
        for key in ("k/003", "k/021", "k/extra"):
            db.put(key, "concurrent")
        db.put("k/015", "old")
        return "yes\n"

    command = f"revert k/ --prefix --to-revision={revision}"
    result = ctl(server, command, write_concurrently)
    assert "takes 3 transactions" in result.out and "not atomic" in result.out
    skipped = [line for line in result.out.splitlines() if line.startswith("skip")]
    assert skipped == [f'skip "k/{name}": it changed after it was shown' for name in ("003", "021", "extra")]
    assert result.status == 1 and result.out.endswith("Reverted 19 keys, and skipped 3.\n")
    assert contents(db) == expected | dict.fromkeys((b"k/003", b"k/021", b"k/extra"), (b"concurrent", 0))
    assert ctl(server, f"{command} --yes").status == 0
    assert contents(db) == expected


@pytest.mark.slow
def test_keys_whose_lease_is_gone_are_named_and_not_made_permanent(server, db):
    alive, gone, expiring = (db.grant_lease(600) for _ in range(3))
    for key, lease in (("alive", alive), ("gone", gone), ("taken", gone), ("expiring", expiring)):
        revision = db.put(key, "old", lease=lease).revision
    db.delete(prefix="")
    db.revoke_lease(gone)
    db.put("taken", "successor", lease=alive)
    command = f"revert '' --prefix --to-revision={revision}"
    result = ctl(server, command, lambda: db.revoke_lease(expiring) or "yes\n")
    assert result.status == 0
    for key, lease in (("gone", gone), ("taken", gone), ("expiring", expiring)):
        assert f'skip "{key}": its lease {lease:016x} is gone\n' in result.out
    assert contents(db) == {b"alive": (b"old", alive), b"taken": (b"successor", alive)}

    result = ctl(server, f"{command} --make-permanent --yes")
    assert result.out.count("so it will never expire") == 3 and "takes 1 key from a live lease" in result.out
    assert contents(db) == dict.fromkeys((b"gone", b"taken", b"expiring"), (b"old", 0)) | {b"alive": (b"old", alive)}
    assert ctl(server, f"{command} --make-permanent").out.startswith("Nothing to revert")


@pytest.mark.slow
def test_request_size_limit_splits_the_transaction_after_another_prompt(server, db):
    db.put("x" * 3000, "v" * (MAX_BYTES - 4000))  # a put fits, but not with the key repeated in a guard
    revision = fill(db, 6, "v" * 8000)
    db.delete(prefix="")
    command = f"revert '' --prefix --to-revision={revision}"
    result = ctl(server, command, iter(["yes\n", "no\n"]).__next__)
    assert "takes 1 transaction" in result.out and "takes several" in result.errors
    assert (result.status, contents(db)) == (1, {})
    result = ctl(server, f"{command} --yes")
    assert result.status == 1 and 'xx": its value and guard exceed' in result.out
    assert list(contents(db).values()) == [(b"v" * 8000, 0)] * 6


@pytest.mark.slow
def test_lost_requests_and_responses_and_rate_limits_write_each_key_once(server, db, monkeypatch):
    revision = fill(db, 25)
    db.delete(prefix="")

    async def handle(number, send):
        if number == 1:
            raise Busy('tenant "a" is over its limit: write_bytes_per_second is 1', Code.RESOURCE_EXHAUSTED)
        reply = await send() if number != 2 else None
        if number in (2, 3):
            raise Unavailable("connection lost", Code.UNAVAILABLE, maybe_applied=True)
        return reply

    intercept_writes(monkeypatch, handle)
    result = ctl(server, f"revert k/ --prefix --to-revision={revision} --yes")
    assert result.status == 0 and result.out.endswith("Reverted 25 keys.\n")
    assert [item.version for item in db.scan(prefix="")] == [1] * 25


def test_permanent_failure_reports_the_progress_and_a_rerun_continues(server, db, monkeypatch):
    revision = fill(db, 25)
    db.delete(prefix="")

    async def handle(number, send):
        if number == 2:
            raise Busy('tenant "a" is over its limit: keys is 10', Code.RESOURCE_EXHAUSTED)
        return await send()

    intercept_writes(monkeypatch, handle)
    command = f"revert k/ --prefix --to-revision={revision} --yes"
    result = ctl(server, command)
    assert result.status == 1 and "keys is 10" in result.errors and "at least 10 of 25 keys" in result.errors
    assert ctl(server, command).out.endswith("Reverted 15 keys.\n")


def test_interrupted_read_resumes_after_its_last_key(server, db, monkeypatch):
    revision = fill(db, 12, "v" * 8000)
    db.delete(prefix="")

    async def fail_after_a_chunk(read, client, request):
        async for chunk in read(client, request):
            yield chunk
            if chunk:
                raise Unavailable("connection lost", Code.UNAVAILABLE)

    for name in ("_stream", "_pages"):
        monkeypatch.setattr(long_jobs, name, partial(fail_after_a_chunk, getattr(long_jobs, name)))
    assert "create 12," in ctl(server, f"revert k/ --prefix --to-revision={revision} --dry-run").out


def test_compacted_revision_points_to_a_backup_and_future_revision_is_rejected(server, db):
    revision = fill(db, 1)
    db.compact(db.delete(prefix="").revision)
    result = ctl(server, f"revert k/ --prefix --to-revision={revision} --yes")
    assert result[:2] == (1, "") and errors.COMPACTED.message in result.errors and "--from=URL" in result.errors
    assert "is in the future" in ctl(server, f"revert k --to-revision={revision + 2}").errors


@pytest.mark.full
def test_namespace_of_a_proxy_bounds_the_revert(server, db):
    db.put("a", "old")
    revision = fill(db, 25, prefix="team/")
    db.delete(prefix="")
    with start_proxy([server.address], {"namespace": "team/"}) as proxy:
        assert ctl(proxy, f"revert '' --prefix --to-revision={revision} --yes").out.startswith('create "000"')
    assert list(contents(db)) == [b"team/%03d" % number for number in range(25)]


@pytest.mark.full
@pytest.mark.parametrize("kind", Kind)
def test_transaction_above_the_grpc_message_limit_is_split(kind):
    with (
        start_in_process({"max-request-bytes": str(MAX_BYTES)}, kind) as server,
        server.client(timeout=DEADLINE_S) as db,
    ):
        revision = fill(db, 100, "v" * 8000)
        with start_proxy([server.address]) as proxy:
            for endpoint in (server, proxy):
                db.delete(prefix="")
                assert ctl(endpoint, f"revert k/ --prefix --to-revision={revision} --yes").status == 0
                assert db.count(prefix="") == 100


@pytest.mark.slow
def test_user_needs_permissions_only_on_the_range(server, db):
    shared = db.grant_lease(600)
    db.put("foreign", "1", lease=shared)
    db.put("k/shared", "1", lease=shared)
    revision = fill(db, 3)
    db.delete(prefix="k/")
    for name, access in (("writer", "readwrite"), ("reader", "read")):
        db.add_role(name)
        db.add_user(name, "p")
        db.grant_role(name, name)
        db.allow(name, access, prefix="k/")
    enable_auth(db, "p")
    try:
        command = f"--prefix --to-revision={revision} --yes"
        for line in (f"revert k/0 {command} --user=reader:p", f"revert '' {command} --user=writer:p"):
            assert errors.PERMISSION_DENIED.message in ctl(server, line).errors
        result = ctl(server, f"revert k/ {command} --user=writer:p")
        if server.kind is Kind.KVORUM:  # not every release of etcd checks the lease in a transaction
            assert 'skip "k/shared": this user may not' in result.out
    finally:
        with server.client(user="root", password="p", timeout=DEADLINE_S) as root:
            root.disable_auth()
    assert db.count(prefix="k/0") == 3


@pytest.mark.parametrize("server", [Kind.KVORUM], indirect=True, scope="module")
def test_named_keyspace_is_reverted_from_its_own_history(server, db):
    create_keyspace(server, "alpha")
    with server.client(keyspace="alpha", timeout=DEADLINE_S) as alpha:
        revision = fill(alpha, 25)
        alpha.delete(prefix="")
        assert ctl(server, f"--keyspace=alpha revert '' --prefix --to-revision={revision} --yes").status == 0
        assert (len(contents(alpha)), contents(db)) == (25, {})


@pytest.mark.parametrize(
    "arguments",
    [
        *("", "k", "k --to-revision=0", "'' --to-revision=1", "b a --to-revision=1"),
        *("k --to-revision=1 --max-txn-ops=0", "k --to-time=1m", "k --to-revision=1 --from-keyspace=a"),
        *("k --from=b", "k --from=b --to-time=1m --to-revision=1", "k --from= --to-revision=1"),
    ],
)
def test_invalid_arguments_are_rejected(server, arguments):
    assert ctl(server, f"revert {arguments}")[:2] == (128, "")


def test_long_values_are_shown_where_they_differ():
    current, old = (b"a" * 100 + middle + b"z" * 100 for middle in (b"1", b"2"))
    assert describe_values(Difference(Write(b"k", old, 0, 1), current, 0)) == " -> ".join(
        f'…"{"a" * 10}{middle}{"z" * 29}"… (201 bytes)' for middle in "12"
    )
