"""The v2 tree in the apply process: against a model, with expiry, sweeps, restarts, quotas and backups."""

import json
import random
from contextlib import closing, suppress
from functools import partial

import pytest

from kvorum import errors
from kvorum.base.etcd_files.contents import V2_BUCKET
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_export import cluster_buckets, write_store
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.apply.v2 import accounts, listing, rows, window
from kvorum.node.apply.v2.listing import Listing
from kvorum.node.apply.v2.tree import Tree
from kvorum.node.links import v2
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.requests import Op, pack_batch, pack_record
from kvorum.node.links.v2 import DIR, RECURSIVE, REFRESH, SECOND_NS, Action, KeysError, Request
from kvorum.pb.operator_pb2 import ChangeRequest, DescribeRequest, Description
from kvorum.pb.rpc_pb2 import AlarmRequest, PutRequest
from tests.node.apply.entries import FRONT, INCARNATION, MEMBER, frame, normal_entry
from tests.node.apply.keyspace_member import Member
from tests.seeds import rounds, seed

pytestmark = pytest.mark.rounds


class V2Member(Member):
    def __init__(self, path):
        super().__init__(path)
        self._set_clock()

    def _set_clock(self):
        self.shell.apply._host.wall_ns = lambda: self.now_ns

    def elect(self, leader=MEMBER):
        self._set_clock()  # after a restart
        super().elect(leader)

    @property
    def now_ns(self):
        return round(self.time * 1000) * 1_000_000

    @property
    def database(self):
        return self.machine.default.store.database

    def call(self, action, path=b"", ttl=None, **fields):
        """The status and the JSON, or an API error."""
        deadline_ns = 0 if ttl is None else self.now_ns + round(ttl * SECOND_NS)
        body = v2.pack_request(Request(action, path, now_ns=self.now_ns, deadline_ns=deadline_ns, **fields), v2.GUEST)
        if action >= Action.GET:
            reply = self.read(b"", Op.V2_READ, body)
        else:
            batch = pack_batch(FRONT, MEMBER, INCARNATION, 1, [pack_record(Op.V2_WRITE, body)])
            reply = self._response(self.shell.entries(normal_entry(batch, term=self.term)))
        if isinstance(reply, errors.Status):
            return reply
        status, body = v2.REPLY.unpack_from(reply)[0], reply[v2.REPLY.size :]
        return status, json.loads(body) if status >= 200 and body else body

    def keys(self):
        return flat(self.call(Action.GET, flags=RECURSIVE)[1]["node"])

    def rows(self, table=b"2"):
        return list(self.database.scan(table, rows.table_end(table)))


def flat(node):
    found = {node["key"].encode(): node.get("value")} if "key" in node else {}
    for child in node.get("nodes", ()):
        found |= flat(child)
    return found


@pytest.fixture
def member(tmp_path):
    member = V2Member(tmp_path)
    yield member
    member.shell.close()


@pytest.fixture
def tree(tmp_path):
    with closing(Database(str(tmp_path / "tree"))) as database:
        yield Tree(database)


@pytest.mark.slow
@pytest.mark.parametrize("number", range(rounds(6)))
def test_random_writes_expiry_and_restarts_agree_with_a_model_and_leave_no_rows(member, number):
    rng = random.Random(f"{seed()} {number}")
    model = {}  # path -> (value or None, deadline)

    def remove(path):
        for other in [node_path for node_path in model if node_path == path or node_path.startswith(path + b"/")]:
            del model[other]

    for step in range(400):
        names = rng.choices([b"a", b"b", b"c"], k=rng.randint(1, 4))
        path, ttl = b"/" + b"/".join(names), rng.choice([None, None, 0.5, 2.5, 7.5])
        if rng.random() < 0.15:
            if member.call(Action.DELETE, path, flags=RECURSIVE)[0] == 200:
                remove(path)
            else:
                assert path not in model
        else:
            value = None if rng.random() < 0.4 else str(step) * rng.choice([1, 600])
            action = Action.UPDATE if path in model and model[path][0] is None and value is None else Action.SET
            status, _ = member.call(action, path, ttl, flags=DIR * (value is None), value=(value or "").encode())
            parents = [b"/" + b"/".join(names[:depth]) for depth in range(1, len(names))]
            is_blocked = any(model.get(parent, (None,))[0] is not None for parent in parents)
            assert (status < 300) == (
                not is_blocked and (action == Action.UPDATE or model.get(path, ("",))[0] is not None)
            )
            if status < 300:
                model = dict.fromkeys(parents, (None, None)) | model | {path: (value, ttl and member.time + ttl)}
        if rng.random() < 0.1:
            member.advance(1)
            for path in [path for path, (_, deadline) in model.items() if deadline and deadline < member.time]:
                remove(path)
            assert member.keys() == {path: value for path, (value, _) in model.items()}
        elif rng.random() < 0.01:
            member.restart()
    for name in (b"/a", b"/b", b"/c"):
        member.call(Action.DELETE, name, flags=RECURSIVE)
    member.advance(1)
    assert {row[:2] for row, _ in member.rows()} == {rows.STATE, rows.EVENTS}
    assert member.machine.default.store.v2.size_bytes == 0


def test_store_format_is_raised_only_by_first_v2_write(member):
    member.write(b"", PutRequest(key=b"k"))
    assert member.machine.cluster.v2 is None
    assert member.call(Action.GET) == (200, {"action": "get", "node": {"dir": True}})
    member.advance(2)
    assert member.database.format < 6 and not member.rows()
    before = member.contents(b"")
    member.call(Action.SET, b"/k")
    assert member.database.format == 6
    assert member.contents(b"") == before


def test_only_leader_proposes_ttl_sweep_and_only_when_node_is_due(member):
    member.call(Action.SET, b"/k", 2)
    member.call(Action.SET, b"/k", 3, flags=REFRESH)
    entries = member.shell.sent_entries
    member.advance(2.9)
    assert member.shell.sent_entries == entries
    member.elect(leader=99)
    member.advance(2)
    assert member.shell.sent_entries == entries + 1
    assert member.call(Action.GET, b"/k")[1]["node"]["ttl"] == -1
    member.elect()
    member.advance(2)
    assert (member.shell.sent_entries, member.keys()) == (entries + 3, {})


def test_lost_ttl_sweep_proposal_is_retried(member):
    member.call(Action.SET, b"/k", 0)
    for _ in range(10):
        member.time += 0.06
        member.shell.run_once()
    assert len(member.shell.links.take(Process.RAFT, Kind.PROPOSALS)) == 1
    member.advance(1)
    assert member.keys() == {}


@pytest.mark.slow
def test_removing_a_directory_and_each_sweep_write_a_bounded_number_of_rows(tree):
    database = tree._database

    def written():
        count = len(database.pending)
        database.commit(database.position)
        return count

    for number in range(6000):
        tree.write(Request(Action.SET, b"/d/%d/%d" % (number % 2 or number, number), deadline_ns=10 + number % 3))
    written()
    tree.write(Request(Action.DELETE, b"/d", RECURSIVE))
    assert written() <= 4
    tree.write(Request(Action.SET, b"/d/1/1"))
    index, counts = tree.state.index, []
    while tree.needs_sweep(10):
        tree.sweep(10)
        counts.append(written())
    assert len(counts) > 10 and max(counts) < 1100
    assert tree.state.index == index, "the old /d/1/1 is not the new one"
    assert len(list(database.scan_table(b"2"))) == 3 + window.WINDOW_INDEXES


def test_nodes_expire_earliest_first(tree):
    deadlines = random.Random(1).sample(range(1, 500), 300)
    for deadline in deadlines:
        tree.write(Request(Action.SET, b"/%d" % deadline, deadline_ns=deadline))
    start = tree.state.index + 1
    while tree.needs_sweep(400):
        tree.sweep(400)
    events = [json.loads(event[event.index(b'{"action') :]) for event in tree.window.events_from(start)]
    assert [event["node"]["key"] for event in events] == [
        f"/{node_path}" for node_path in sorted(deadlines) if node_path <= 400
    ]


@pytest.mark.parametrize("flags", [0, RECURSIVE])
def test_sliced_listing_ignores_concurrent_deletes(tree, flags):
    database = tree._database
    for number in range(400):
        tree.write(Request(Action.SET, b"/d/%d/%b%d" % (number % 40, b"_" * (number % 7 == 0), number)))
        if number == 300:
            database.commit(database.position)
    request, node = Request(Action.GET, b"/d", flags), tree.find(b"/d")[1]
    expected = Listing(database, b"", request, node, is_sliced=False).step(10_000)
    assert len(flat(json.loads(expected)["node"])) == (383 if flags else 41)
    listing = Listing(database, b"", request, node, is_sliced=True)
    assert listing.step(10) is None
    tree.write(Request(Action.DELETE, b"/d", RECURSIVE))
    while (found := listing.step(10)) is None:
        tree.sweep(0)
        database.commit(database.position)
    assert found == expected


def test_event_history_window_is_limited_in_bytes(tree, monkeypatch):
    monkeypatch.setattr(window, "WINDOW_BYTES", 10_000)
    for number in range(20):
        tree.write(Request(Action.SET, b"/%d" % number, value=bytes(b"v" * 3000)))
    assert len(list(tree._database.scan(rows.EVENTS, rows.table_end(rows.EVENTS)))) == 3
    assert b'"/17"' in tree.window.first_match(b"", 21, recursive=True)
    with pytest.raises(KeysError) as error:
        tree.window.first_match(b"", 20, recursive=True)
    assert error.value.cause.endswith("[21/20]")


def test_v2_tree_counts_toward_quota_and_allows_deletes_under_nospace(member):
    member.call(Action.SET, b"/k", 100, value=b"v" * 100_000)
    member.advance(0.1)
    assert member.shell.state()["db_size_in_use"] > 100_000
    member.write(b"", AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))
    for action, flags in ((Action.SET, 0), (Action.CREATE_IN_ORDER, REFRESH), (Action.UPDATE, 0)):
        assert member.call(action, b"/k", flags=flags) == errors.NO_SPACE
    assert member.call(Action.SET, b"/k", 100, flags=REFRESH)[0] == member.call(Action.DELETE, b"/k")[0] == 200
    assert member.shell.state()["db_size_in_use"] < 20_000
    member.write(b"", AlarmRequest(action="ACTIVATE", memberID=1, alarm="CORRUPT"))
    assert member.call(Action.DELETE, b"/k") == errors.CORRUPT


def test_v2_users_and_roles_are_limited_in_bytes(member, monkeypatch):
    monkeypatch.setattr(accounts, "MAX_BYTES", 1000)
    role = json.dumps({"grant": None, "revoke": None, "permissions": {"read": ["r" * 600], "write": None}}).encode()
    assert member.call(Action.CHANGE_AUTH, b"roles/a", value=role)[0] == 201
    member.restart()
    assert "limited to 1000 bytes" in member.call(Action.CHANGE_AUTH, b"roles/b", value=role)[1]["message"]
    member.call(Action.CHANGE_AUTH, b"roles/a")
    assert member.call(Action.CHANGE_AUTH, b"roles/b", value=role)[0] == 201


@pytest.mark.slow
def test_backup_restores_v2_rows_and_index_bump_clears_event_history(member, tmp_path):
    for number in range(50):
        member.call(Action.SET, b"/d%d/k%d" % (number % 5, number), 50 + number, value=b"v" * 100 * number)
    member.call(Action.DELETE, b"/d0", flags=RECURSIVE)
    member.machine.commit()
    with (tmp_path / "file").open("w+b") as file:
        write_store(file, member.database)
        file.flush()

        def restored(name, bump=0, replica=0):
            database = Database(str(tmp_path / name))
            EtcdImport(BackupDatabase(file.fileno()), database, replica).run(bump, [], Cursor(1, 0, 1))
            return closing(database)

        with restored("same") as database:
            assert (list(database.scan_table(b"2")), database.format) == (member.rows(), 6)
        with restored("bumped", bump=1000) as database:
            assert (Tree(database).state.index, Tree(database).window.oldest_index) == (1054, 1055)
        with restored("replica", replica=1) as database:
            assert not list(database.scan_table(b"2"))


@pytest.mark.parametrize("row", [b"m", b"n" + bytes(9), b"h\0\0", b"uroot", None])
def test_import_rejects_damaged_v2_bucket(member, tmp_path, row):
    member.call(Action.SET, b"/k")
    member.machine.commit()
    found = {name: dict(part) for name, part in cluster_buckets(member.database)}
    if row is None:
        del found[V2_BUCKET][b"m"]
    else:
        found[V2_BUCKET][row] = b"?"

    class File:
        def rows(self, name):
            return sorted(found.get(name, {}).items())

    with closing(Database(str(tmp_path / "new"))) as database, pytest.raises(CorruptFile, match="v2 tree"):
        EtcdImport(File(), database).run(0, [], Cursor(1, 0, 1))


def test_as_text_replaces_each_invalid_utf8_byte():
    rng = random.Random(1)
    for _ in range(2000):
        data = b"".join(rng.choices([b"\0", b"\1", b"\2", b"?", b"\xff", b"\xe2", b"\x82", b"\xac", b"\xed\xb2"], k=8))
        expected = "".join(
            "\ufffd" if "\udc80" <= node_path <= "\udcff" else node_path
            for node_path in data.decode(errors="surrogateescape")
        )
        assert v2.as_text(data) == expected


@pytest.mark.parametrize(
    "request_",
    [
        Request(Action.SET, b"/k", REFRESH | v2.NO_VALUE, deadline_ns=1 << 62),
        Request(Action.COMPARE_AND_DELETE, b"/k", number=1),
    ],
)
def test_small_request_touching_large_value_ends_apply_slice(member, request_):
    member.call(Action.SET, b"/k", value=b"v" * 100_000)
    records = [pack_record(Op.V2_WRITE, v2.pack_request(request_, v2.GUEST))] * 20
    machine = member.machine
    machine.load_frame(
        frame(machine.dispatched_index + 1, normal_entry(pack_batch(FRONT, MEMBER, INCARNATION, 1, records)))
    )
    assert [machine.step() for _ in records] == [False] * 19 + [True]


def test_oversized_user_list_and_recursive_listing_are_rejected(member, monkeypatch):
    monkeypatch.setattr(accounts, "MAX_BYTES", 5000)
    monkeypatch.setattr(listing, "MAX_BYTES", 5000)
    role = {"grant": None, "revoke": None, "permissions": {"read": ["r" * 1000], "write": None}}
    user = {"grant": None, "revoke": None, "password": "hash", "roles": ["r"]}
    member.call(Action.CHANGE_AUTH, b"roles/r", value=json.dumps(role).encode())
    for number in range(5):
        assert member.call(Action.GET_AUTH, b"users")[0] == member.call(Action.GET, flags=RECURSIVE)[0] == 200
        member.call(Action.CHANGE_AUTH, b"users/%d" % number, value=json.dumps(user).encode())
        member.call(Action.SET, b"/%b/%d" % (b"d" * 800, number))
    assert "get each user by name" in member.call(Action.GET_AUTH, b"users")[1]["message"]
    assert "list it in parts" in member.call(Action.GET, flags=RECURSIVE).message


def test_v2_write_logged_after_freeze_is_executed_but_not_acknowledged(member):
    for version, fields in enumerate(({"new_id": 1, "lineage": 1}, {"id": 1, "attempt": {"id": 1}})):
        member.write(b"", ChangeRequest(action="FREEZE" if version else "LINK", version=version, **fields))
    status, body = member.call(Action.CREATE, b"/lock", value=b"late")
    assert status == 500 and "may have been applied" in body["cause"]
    assert member.call(Action.GET, b"/lock") == errors.IS_FROZEN
    assert member.call(Action.GET, b"/lock", flags=v2.ANY_STATE)[1]["node"]["value"] == "late"


def test_summary_counts_hidden_but_not_removed_nodes_up_to_limit(member, monkeypatch):
    def summary():
        found = Description.FromString(member.read(b"", Op.DESCRIBE, DescribeRequest(v2=True))).v2
        return found.nodes, found.more

    assert summary() == (0, False)
    for path in (b"/_hidden/k", b"/removed/k", b"/k"):
        member.call(Action.SET, path)
    member.call(Action.DELETE, b"/removed", flags=RECURSIVE)
    assert summary() == (3, False)
    monkeypatch.setattr("kvorum.node.apply.v2.machine.MAX_SUMMARY_NODES", 2)
    assert summary() == (2, True)


@pytest.mark.parametrize("stuck", [0, 3])
def test_listing_a_queue_scans_no_deleted_rows(member, monkeypatch, stuck):
    scanned, deleted, committed = [], [], Database.scan_committed
    monkeypatch.setattr(Database, "scan_committed", lambda self, *span: scanned.append(span) or committed(self, *span))
    for number in range(50):
        job = member.call(Action.CREATE_IN_ORDER, b"/queue")[1]["node"]["key"].encode()
        scanned.clear()
        assert len(member.keys()) == 2 + min(number, stuck)
        assert not [row for row in deleted for start, end in scanned if start <= row < end]
        if number >= stuck:
            deleted.append(member.machine.cluster.v2.tree.row_of(job))
            member.call(Action.DELETE, job)


@pytest.mark.slow
@pytest.mark.parametrize("max_bytes", [3000, 1 << 20])
def test_children_cache_never_changes_listing_result(tree, monkeypatch, max_bytes):
    monkeypatch.setattr("kvorum.node.apply.v2.children.HEAD_ROWS", 4)
    monkeypatch.setattr("kvorum.node.apply.v2.children.MAX_BYTES", max_bytes)
    rng, database = random.Random(1), tree._database
    for _ in range(1500):
        path = b"/%d/%d" % (rng.randrange(3), rng.randrange(12))
        action = rng.choice([Action.SET, Action.DELETE])
        with suppress(KeysError):
            tree.write(Request(action, path[:2], RECURSIVE) if rng.random() < 0.03 else Request(action, path))
        if rng.random() < 0.2:
            tree.sweep(0)
            database.commit(database.position)
        if rng.random() < 0.3:
            listed = partial(Listing, database, b"", Request(Action.GET, flags=RECURSIVE), rows.ROOT)
            expected = listed(is_sliced=False).step(1000)
            listed(is_sliced=False, children=tree.children).step(rng.randrange(30))  # an abandoned one
            assert listed(is_sliced=rng.random() < 0.7, children=tree.children).step(1000) == expected


@pytest.mark.slow
def test_overwrite_gives_the_responses_and_rows_of_a_general_set(tmp_path):
    def outcome(flags):
        member = V2Member(tmp_path / str(flags))
        with closing(member.shell):
            responses = [member.call(Action.SET, b"/a/k", flags=flags, value=value) for value in (b"1", b"long", b"")]
            return responses, member.keys(), member.rows()

    assert outcome(0) == outcome(RECURSIVE)  # A set ignores this flag, but any flag rules out the shortcut.
