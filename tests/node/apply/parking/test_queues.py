"""Parked requests in the apply process: order, visibility, recovery, shares of time and cancellation."""

import random
from collections import Counter
from contextlib import closing
from io import BytesIO
from types import SimpleNamespace
from zlib import crc32

import pytest

from kvorum import errors
from kvorum.base.runtime import memory
from kvorum.errors import Code
from kvorum.node.apply import backlog, shares
from kvorum.node.apply.machine import parking, staging
from kvorum.node.apply.machine.state_machine import DELETED_WHILE_PARKED
from kvorum.node.apply.maintenance.repair import RepairSupport
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.database import CATALOG_FORMAT, Database
from kvorum.node.apply.mvcc.rows import CURSOR, PARKED, PARKED_END
from kvorum.node.apply.snapshots.etcd_export import cluster_buckets, write_store
from kvorum.node.apply.writes import pipeline
from kvorum.node.links.frames import LEADERSHIP, Kind
from kvorum.node.links.requests import (
    DESCRIBE_IMMEDIATELY,
    FIRST_READ_SEQUENCE,
    PROBE,
    STREAM_CREDIT,
    Op,
)
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.join_pb2 import StoreCondition
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.operator_pb2 import (
    Attempt,
    Catalog,
    ChangeRequest,
    Changes,
    CreateRequest,
    DescribeRequest,
    Description,
    ListRequest,
    ReplicateRequest,
)
from tests.node.apply.entries import FRONT, MEMBER, normal_entry, random_request
from tests.node.apply.harness import ApplyUnderTest
from tests.node.apply.keyspace_member import ALL
from tests.node.apply.parking.member import DELETE_ALL, KEYS, PUT, ParkingMember, keyspace_at, long_txn, operator
from tests.seeds import rounds

pytestmark = pytest.mark.rounds


def test_neighbour_proceeds_while_later_requests_of_the_keyspace_wait(member, noisy):
    quiet = member.create("quiet")
    delete = member.submit(noisy, DELETE_ALL, PUT)
    own_read = member.query(noisy, Op.RANGE, ALL)
    put, read = member.submit(quiet, PUT), member.query(quiet, Op.RANGE, ALL)
    assert {put, read} <= member.responses.keys()
    assert not {delete, delete + 1, own_read} & member.responses.keys()
    assert keyspace_at(member, noisy).store.revision == KEYS + 1
    member.settle()
    deleted = rpc.DeleteRangeResponse.FromString(member.responses[delete])
    assert (deleted.header.revision, deleted.deleted, len(deleted.prev_kvs)) == (KEYS + 2, KEYS, KEYS)
    assert [kv.key for kv in rpc.RangeResponse.FromString(member.responses[own_read]).kvs] == [b"later"]


def test_keep_alives_probes_and_catalog_polls_pass_a_large_write(member, noisy):
    member.call(noisy, rpc.LeaseGrantRequest(ID=1, TTL=60), rpc.LeaseGrantRequest(ID=2, TTL=60))
    delete = member.submit(noisy, DELETE_ALL, rpc.LeaseRevokeRequest(ID=2), rpc.LeaseGrantRequest(ID=3, TTL=9))
    kept, revoked, granted = (
        member.query(noisy, Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=n)) for n in (1, 2, 3)
    )
    probe, poll = (
        member.query(b"", Op.RANGE, rpc.RangeRequest(key=b"health"), PROBE),
        member.query(b"", Op.KEYSPACE_LIST),
    )
    assert member.responses.keys() & {delete, kept, revoked, granted, probe, poll} == {kept, probe, poll}
    assert Catalog.FromString(member.responses[poll]).index == member.machine.dispatched_index
    member.settle()
    ttls = [rpc.LeaseKeepAliveResponse.FromString(member.responses[n]).TTL for n in (kept, revoked, granted)]
    assert ttls == [60, 0, 9]


def test_immediate_description_and_list_pass_parked_writes_and_count_them(member, noisy):
    since = Catalog.FromString(member.read(b"", Op.KEYSPACE_LIST)).index
    member.submit(noisy, DELETE_ALL, PUT)
    address = noisy and operator(noisy)
    waiting, immediate = (member.query(address, Op.DESCRIBE, DescribeRequest(immediate=one)) for one in (False, True))
    poll = member.query(b"", Op.KEYSPACE_LIST, ListRequest(usage=True, changed_since=since))
    assert waiting not in member.responses
    found = [Description.FromString(member.responses[immediate]), *Catalog.FromString(member.responses[poll]).keyspaces]
    assert [(one.header.revision, one.queued_writes) for one in found] == [(KEYS + 1, 2)] * (2 if noisy else 1)
    member.settle()
    described = Description.FromString(member.responses[waiting])
    assert (described.header.revision, described.queued_writes) == (KEYS + 3, 0)


def test_operator_reaches_a_keyspace_with_a_parked_user_change(member):
    noisy = member.create("noisy")
    member.load(noisy)
    member.submit(noisy, DELETE_ALL, rpc.AuthEnableRequest())
    tenant, access = member.query(noisy, Op.ACCESS, user=b""), member.query(operator(noisy), Op.ACCESS)
    audit = member.query(operator(noisy), Op.DESCRIBE, DESCRIBE_IMMEDIATELY)
    assert member.responses.keys() & {tenant, access, audit} == {access, audit}


@pytest.mark.parametrize("crash_after", [None, 0, KEYS // 2])
def test_large_replicated_revision_is_parked_and_gives_the_rows_of_its_source(member, monkeypatch, crash_after):
    source, quiet = member.create("source"), member.create("quiet")
    replica = operator(member.create("replica", importing=True))
    member.change(replica, "FINISH_SEED", revision=1, compact_revision=-1)
    member.call(source, rpc.LeaseGrantRequest(ID=1, TTL=600))
    member.load(source, lease=1)
    ranges = [{"request_delete_range": {"key": key, "range_end": end}} for key, end in ((b"04", b"1"), (b"001", b"04"))]
    member.call(source, rpc.TxnRequest(success=[ranges[0], {"request_put": PUT}, ranges[1]]))
    events = [
        Event(type=int(is_delete), kv=KeyValue.FromString(kv))
        for _, changes in keyspace_at(member, source).store.history(2, max_rows=10**6, max_bytes=10**9)[0]
        for is_delete, _, kv, _ in changes
    ]
    member.send(replica, events=events[:KEYS])
    monkeypatch.setattr(steps, "STEP_ROWS", 1 if crash_after is not None else 6)  # 6: deletions in bulk
    data, entry = Changes(events=events[KEYS:]).SerializeToString(), keyspace_at(member, replica).replica.entry
    whole = {"id": entry.id, "version": entry.version, "total_bytes": len(data), "checksum": crc32(data)}
    member.call(replica, ReplicateRequest(data=data[:99], **whole))
    last = member.submit(replica, ReplicateRequest(data=data[99:], offset=99, **whole))
    assert member.submit(quiet, PUT) in member.responses and last not in member.responses
    if crash_after is not None:
        store = keyspace_at(member, replica).store
        while crash_after and (store.partial is None or store.partial.sub < crash_after):
            member.run_once()
        assert store.revision == KEYS + 1 and (store.partial is None) == (not crash_after)
        member.crash()
    member.settle()
    hashes = [rpc.HashKVResponse.FromString(member.read(one, Op.HASH_KV)) for one in (replica, source)]
    assert hashes[0] == hashes[1] and hashes[0].header.revision == KEYS + 2
    copy = keyspace_at(member, replica)
    assert copy.lessor.attached_keys == 1 and copy.store.database.get(staging.TABLE) is None


def test_large_replicated_revision_with_a_late_mismatch_writes_nothing(member):
    replica = operator(member.create("replica", importing=True))
    member.change(replica, "FINISH_SEED", revision=1, compact_revision=-1)
    kvs = [KeyValue(key=b"%d" % n, create_revision=2, mod_revision=2, version=1) for n in range(KEYS)]
    with pytest.raises(errors.ApiError, match="do not match"):
        member.send(replica, events=[Event(kv=kv) for kv in (*kvs, kvs[0])])
    assert member.describe(replica).keys == 0


def test_permission_check_and_keyspace_creation_wait_only_for_parked_user_changes(member):
    member.load(b"")
    member.submit(b"", DELETE_ALL)
    create = member.submit(b"", CreateRequest(name="a", nonce=1, lineage=1))
    assert create in member.responses
    root = rpc.AuthUserAddRequest(name="root", hashedPassword="aA==")
    member.submit(b"", root, rpc.AuthUserGrantRoleRequest(user="root", role="root"), rpc.AuthEnableRequest())
    login = member.submit(b"", Login(name="root", hash=b"h", prefix="p"))
    login_index = member.shell.sent_entries
    status = member.query(b"", Op.AUTH_STATUS)
    create = member.submit(b"", CreateRequest(name="b", nonce=2, lineage=1), user=b"")
    member.settle()
    assert rpc.AuthStatusResponse.FromString(member.responses[status]).enabled
    assert member.responses[create] == errors.USER_EMPTY
    assert rpc.AuthenticateResponse.FromString(member.responses[login]).token == f"p.{login_index}"


def test_list_of_alarms_waits_only_for_a_parked_change_of_alarms(member, noisy):
    member.submit(noisy, DELETE_ALL)
    before = member.query(noisy, Op.ALARM_LIST)
    assert member.machine.parking.queues and not rpc.AlarmResponse.FromString(member.responses[before]).alarms
    member.submit(noisy, rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=7))
    after = member.query(noisy, Op.ALARM_LIST)
    member.settle()
    assert [alarm.memberID for alarm in rpc.AlarmResponse.FromString(member.responses[after]).alarms] == [7]


@pytest.mark.parametrize(("alarm", "error"), [("NOSPACE", errors.NO_SPACE), ("CORRUPT", errors.CORRUPT)])
def test_cluster_alarm_rejects_only_requests_logged_after_it(member, noisy, alarm, error):
    before = member.submit(noisy, DELETE_ALL, PUT) + 1
    member.submit(b"", rpc.AlarmRequest(action="ACTIVATE", alarm=alarm))
    assert member.call(noisy, PUT) == [error]
    assert isinstance(member.responses[before], bytes)


@pytest.mark.slow
def test_operator_updates_freezes_and_deletes_a_keyspace_without_stopping_the_log(member):
    noisy, quiet = member.create("noisy"), member.create("quiet")
    member.load(noisy)

    def change(action, version, **fields):
        request = ChangeRequest(action=action, id=keyspace_at(member, noisy).id, version=version, **fields)
        return member.submit(operator(noisy), request)

    before = member.submit(noisy, DELETE_ALL, PUT) + 1
    assert change("UPDATE", 1, settings={"retention_revisions": 5}) in member.responses
    freeze, after = change("FREEZE", 2, attempt=Attempt(id=1)), member.submit(noisy, PUT)
    assert member.submit(quiet, PUT) in member.responses
    assert freeze not in member.responses
    change("THAW", 3, attempt=Attempt(id=1))
    member.settle()
    assert (type(member.responses[before]), member.responses[after]) == (bytes, errors.IS_FROZEN)
    member.load(noisy)
    delete = member.submit(noisy, DELETE_ALL)
    assert change("DELETE", 4) in member.responses
    assert member.responses[delete] == DELETED_WHILE_PARKED
    member.crash()
    assert [found.entry.name for found in Catalog.FromString(member.read(b"", Op.KEYSPACE_LIST)).keyspaces] == ["quiet"]


def test_backup_during_a_large_write_has_the_revision_before_it(member, noisy):
    member.call(noisy, rpc.LeaseGrantRequest(ID=1, TTL=60))
    member.load(noisy, lease=1)
    member.machine.commit()
    database = member.machine.default.store.database

    def backup():
        file = BytesIO()
        write_store(file, database, int.from_bytes(noisy[:8], "little"))
        return file.getvalue(), [(name, list(rows)) for name, rows in cluster_buckets(database)]

    before = backup()
    member.submit(noisy, rpc.LeaseRevokeRequest(ID=1))
    while keyspace_at(member, noisy).store.partial is None:
        member.run_once()
    member.machine.commit()
    assert backup() == before


def test_report_for_join_covers_a_request_only_once_it_is_executed(member, noisy):
    reports = []
    links = SimpleNamespace(send_control=lambda _to, _kind, report: reports.append(StoreCondition.FromString(report)))
    job = RepairSupport(member.machine, SimpleNamespace(damage=""), SimpleNamespace(is_leader=False), None, links, None)
    member.submit(noisy, DELETE_ALL)
    index = member.machine.dispatched_index
    job.tick(0.0)
    member.settle()
    job.tick(0.0)
    assert [report.applied_index for report in reports] == [index - 1, index]


@pytest.mark.slow
def test_store_has_format_7_only_while_requests_are_parked(member, noisy):
    def stored_format():
        with closing(Database(member.shell.child.config.db_path, read_only=True)) as database:
            return database.get(CURSOR)[-1], any(database.keys(PARKED, PARKED_END))

    member.submit(noisy, DELETE_ALL, PUT)
    member.crash()
    member.machine.default.store.database.flush()
    assert stored_format() == (7, True)
    member.restart()
    assert stored_format() == (5 if noisy else 3, False)
    assert rpc.RangeResponse.FromString(member.read(noisy, Op.RANGE, ALL)).count == 1


def test_restarted_member_serves_only_after_its_parked_requests(member, noisy):
    member.submit(noisy, DELETE_ALL)
    member.elect = lambda: None
    member.crash()
    leadership = LEADERSHIP.pack(member.term + 1, MEMBER, member.shell.sent_entries + 1, True)
    member.shell.send_control(Kind.LEADERSHIP, leadership, member.shell.entries(normal_entry(term=member.term + 1)))
    assert not member.shell.links.take(FRONT, Kind.SERVING)
    member.settle()
    member.run_once()
    assert member.shell.links.take(FRONT, Kind.SERVING)


def test_nothing_is_parked_while_a_member_runs_an_earlier_release(member, noisy):
    member.submit(noisy, DELETE_ALL)
    member.publish(parks=False)
    member.load(noisy)
    assert member.submit(noisy, DELETE_ALL) in member.responses


def test_log_waits_while_too_much_is_parked(member, noisy, monkeypatch):
    monkeypatch.setattr(memory.shares, "parked", 3 * parking.REQUEST_BYTES)
    member.submit(noisy, DELETE_ALL, *[PUT] * 20)
    while member.machine.has_frame:
        assert sum(len(queue.requests) for queue in member.machine.parking.queues.values()) <= 4
        member.run_once()
    member.settle()
    assert keyspace_at(member, noisy).store.revision == KEYS + 22


@pytest.mark.slow
def test_large_response_to_a_write_is_sent_in_pieces(member, noisy):
    member.load(noisy, value=bytes(50_000))
    delete = member.submit(noisy, DELETE_ALL)
    member.settle()
    received = member.shell.links.take_paced(member.shell.apply._reads.sender, member.run_once)
    assert received.keys() == {delete}
    response = rpc.DeleteRangeResponse.FromString(received[delete])
    assert [len(kv.value) for kv in response.prev_kvs] == [50_000] * KEYS


def test_cancelled_reads_cost_nothing_more(member, noisy):
    compare = rpc.Compare(key=b"\0", range_end=b"\0", target="VERSION", result="GREATER")
    running = member.query(noisy, Op.TXN_READ, rpc.TxnRequest(compare=[compare] * 100))
    member.submit(noisy, DELETE_ALL)
    waiting = member.query(noisy, Op.HASH_KV)
    for sequence in (running, waiting):
        member.query(b"", Op.STREAM_CREDIT, STREAM_CREDIT.pack(FIRST_READ_SEQUENCE + sequence, False))
        assert member.responses.pop(sequence).code == Code.CANCELLED
    while member.machine.parking.queues:
        member.run_once()
    member.run_once()
    assert not member.shell.apply._backlog.reads
    assert not {running, waiting} & member.responses.keys()


@pytest.mark.slow
@pytest.mark.parametrize("weight", [1, 3])
def test_busy_keyspaces_share_time_by_weight_whatever_their_requests(member, weight):
    heavy, light = member.create("heavy"), member.create("light", settings={"weight": weight})
    member.load(heavy)
    compare = rpc.Compare(key=b"\0", range_end=b"\0", target="VERSION", result="GREATER")
    member.query(heavy, Op.TXN_READ, rpc.TxnRequest(compare=[compare] * 128))
    member.submit(light, *[PUT] * 2000)
    while member.machine.has_frame:
        member.run_once()
    member.submit(heavy, rpc.TxnRequest(compare=[compare] * 128, success=[{"request_put": PUT}]))
    keyspaces = [keyspace_at(member, address) for address in (heavy, light)]
    for _ in range(100):
        member.run_once()
    before = [keyspace.busy_s for keyspace in keyspaces]
    for _ in range(150):
        member.run_once()
    assert all(keyspace.queue for keyspace in keyspaces)
    heavy_s, light_s = (keyspace.busy_s - busy_s for keyspace, busy_s in zip(keyspaces, before, strict=True))
    assert light_s / heavy_s == pytest.approx(weight, rel=0.15)


@pytest.mark.slow
def test_long_work_pauses_while_the_process_waits_for_cpu_but_a_neighbour_does_not(member, monkeypatch):
    noisy, quiet = member.create("noisy"), member.create("quiet")
    member.load(noisy)
    member.load(quiet)
    monkeypatch.setattr(backlog, "MAX_PAUSE_S", 100.0)
    compare = rpc.Compare(key=b"\0", range_end=b"\0", target="VERSION", result="GREATER")
    slow = member.submit(noisy, rpc.TxnRequest(compare=[compare] * 20, success=[{"request_put": PUT}]))
    member.time += 2 * backlog.GRACE_S
    member.shell.components.host.cpu_wait_s = lambda: 10.0
    member.run_once()
    busy_s = keyspace_at(member, noisy).busy_s
    listed = member.query(quiet, Op.TXN_READ, rpc.TxnRequest(compare=[{"key": b"000", "range_end": b"006"}]))
    deleted = member.submit(quiet, rpc.DeleteRangeRequest(key=b"000", range_end=b"006"))
    for _ in range(10):
        member.run_once()
    assert {listed, deleted} <= member.responses.keys()
    assert keyspace_at(member, noisy).busy_s == pytest.approx(busy_s, abs=member.tick_s)
    member.time += backlog.PAUSE_FACTOR * 10.0
    member.settle()
    assert rpc.TxnResponse.FromString(member.responses[slow]).succeeded


def test_member_that_is_still_catching_up_does_not_pause_long_work(member, monkeypatch):
    noisy = member.create("noisy")
    member.load(noisy)
    monkeypatch.setattr(backlog, "MAX_PAUSE_S", 100.0)
    compare = rpc.Compare(key=b"\0", range_end=b"\0", target="VERSION", result="GREATER")
    member.submit(noisy, rpc.TxnRequest(compare=[compare] * 20, success=[{"request_put": PUT}]))
    member.time += 2 * backlog.GRACE_S
    member.shell.components.leadership.is_serving = False
    member.shell.components.host.cpu_wait_s = lambda: 10.0
    member.run_once()
    busy_s = keyspace_at(member, noisy).busy_s
    for _ in range(10):
        member.run_once()
    assert keyspace_at(member, noisy).busy_s > busy_s + 2 * member.tick_s


def test_idle_keyspace_saves_up_no_time():
    time_shares, busy, idle = shares.WeightedScheduler(), shares.Account(), shares.Account()
    for _ in range(1000):
        time_shares.charge(busy, 0.002)
        time_shares.end_round([busy], has_unread_requests=False)
    assert not time_shares.is_spent(idle)
    turns = Counter()
    for _ in range(20):
        account = time_shares.in_turn_order([busy, idle])[0]
        turns[account] += 1
        time_shares.charge(account, 0.002)
        time_shares.end_round([busy, idle], has_unread_requests=False)
    assert turns[idle] in (10, 11)


def large_request(rng):
    puts = [
        {"request_put": {"key": b"%d" % n, "value": rng.randbytes(9), "lease": rng.choice((0, 0, 1))}} for n in range(9)
    ]
    compare = rpc.Compare(key=b"0", range_end=b"9", target="VERSION", result="LESS", version=rng.choice((2, 99)))
    listing = {"request_range": {"key": b"0", "range_end": b"9", "sort_target": "MOD", "limit": 3}}
    delete = {"request_delete_range": {"key": b"4", "range_end": b"\0", "prev_kv": True}}
    nested = {"request_txn": {"compare": [compare], "success": [puts[1], delete], "failure": [listing, puts[2]]}}
    return rpc.TxnRequest(
        compare=[compare], success=[puts[0], nested, listing, puts[5]], failure=rng.choice((puts, []))
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(rounds(24, in_make_test=3)))
def test_rows_and_responses_do_not_depend_on_steps_or_crashes(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    with (
        closing(ParkingMember(tmp_path / "plain", parks=False)) as plain,
        closing(ParkingMember(tmp_path / "a")) as sliced,
    ):
        addresses = [b"", *(plain.create(name) and sliced.create(name) for name in "ab")]
        for _ in range(60):
            address = rng.choice(addresses)
            requests = [rng.choice((random_request, large_request))(rng) for _ in range(4)]
            requests.append(rpc.LeaseGrantRequest(ID=1, TTL=60))
            has_alarm = bool(plain.machine.default.alarms.active())
            if rng.random() < (0.5 if has_alarm else 0.1):
                action = "DEACTIVATE" if has_alarm else "ACTIVATE"
                address, requests = b"", [rpc.AlarmRequest(action=action, alarm="NOSPACE")]
            monkeypatch.setattr(steps, "STEP_ROWS", 500)
            plain.call(address, *requests)
            monkeypatch.setattr(steps, "STEP_ROWS", rng.choice((1, 1, 2, 6)))
            sliced.submit(address, *requests)
            while sliced.shell.apply._writes.has_entries:
                sliced.run_once()
            if rng.random() < 0.1:
                sliced.crash()
                plain.elect()
        for member in (sliced, plain):
            member.publish(parks=True)
            member.settle()
        assert sliced.rows() == plain.rows()
        assert any(keyspace_at(sliced, address).store.revision > 20 for address in addresses)
        # A response has the term in which it was produced.
        assert {n: without_header(response) for n, response in sliced.responses.items()}.items() <= {
            n: without_header(response) for n, response in plain.responses.items()
        }.items()


def without_header(response):
    return response[2 + response[1] :] if response and isinstance(response, bytes) else response


def test_cursor_within_an_entry_survives_commits_before_the_entry_is_redelivered(member, noisy):
    puts = [rpc.PutRequest(key=b"large", value=bytes(30_000))] * 40
    member.tick_s = 0.002
    member.submit(noisy, long_txn(1), *puts)
    cursor = member.machine.cursor
    assert 1 < cursor.requests_done <= len(puts)
    member.machine.commit()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pipeline, "FINISH_PARKED_S", 0.0)
        member.shell.close()
    member.shell = ApplyUnderTest(member.path, now=lambda: member.time)
    assert member.machine.parking.queues
    member.settle()
    member.machine.commit()
    assert member.machine.default.store.database.position.cursor == cursor


@pytest.mark.slow
def test_new_leader_does_not_expire_a_lease_whose_renewal_is_parked(member, noisy):
    def checkpoint(remaining_s):
        return rpc.LeaseCheckpointRequest(checkpoints=[{"ID": 1, "remaining_TTL": remaining_s}])

    member.call(noisy, rpc.LeaseGrantRequest(ID=1, TTL=600), checkpoint(1))
    member.submit(noisy, long_txn(15), checkpoint(0))  # the previous leader has acknowledged the renewal
    member.elect()
    member.advance(3)
    assert keyspace_at(member, noisy).queue
    member.settle()
    member.advance(2)
    ttl = member.read(noisy, Op.LEASE_TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=1))
    assert rpc.LeaseTimeToLiveResponse.FromString(ttl).TTL > 590


@pytest.mark.slow
def test_parked_revocation_of_an_expired_lease_is_not_proposed_again(member, noisy):
    member.call(noisy, rpc.LeaseGrantRequest(ID=1, TTL=1))
    member.time += 0.9
    member.run_once()
    member.time += 0.9
    member.run_once()
    member.submit(noisy, long_txn(25))  # it precedes the proposed revocation in the log
    member.advance(0.2)
    assert keyspace_at(member, noisy).has_parked_change_of(1)
    member.submit(noisy, rpc.LeaseGrantRequest(ID=1, TTL=60))  # a faster member has revoked the first
    member.advance(3.5)
    assert keyspace_at(member, noisy).queue
    member.settle()
    assert keyspace_at(member, noisy).lessor.exists(1)


@pytest.mark.slow
def test_link_is_not_parked_so_that_a_forced_new_cluster_finds_it(member):
    member.load(b"")
    member.submit(b"", DELETE_ALL, ChangeRequest(action="LINK", new_id=1, lineage=1))
    while member.machine.has_frame:
        member.run_once()
    assert member.machine.cluster.membership.store_format == CATALOG_FORMAT
