"""Output that differs between etcdctl 3.7 and 3.5, or that the comparison with etcdctl 3.5 cannot cover."""

import pytest

from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    AlarmMember,
    AlarmResponse,
    AlarmType,
    HashKVResponse,
    LeaseGrantResponse,
    Member,
    MemberAddResponse,
    MemberListResponse,
    RangeResponse,
    ResponseHeader,
    StatusResponse,
)

HEADER = ResponseHeader(cluster_id=0xB5653608FDAE86F1, member_id=0xF972F00A0B943BCE, revision=15, raft_term=2)
STATUS = StatusResponse(
    header=HEADER,
    version="3.7.1",
    dbSize=24576,
    leader=0xF972F00A0B943BCE,
    raftIndex=48,
    raftTerm=2,
    raftAppliedIndex=48,
    dbSizeInUse=20480,
    storageVersion="3.7.0",
    dbSizeQuota=2**31,
)
MEMBERS = [
    Member(ID=0xF972F00A0B943BCE, name="a", peerURLs=["http://a:1"], clientURLs=["http://a:2", "http://a:3"]),
    Member(ID=0xB65CCD0FA77ACDBA, peerURLs=["http://b:1"], isLearner=True),
]


@pytest.fixture
def printed(monkeypatch, capfdbinary):
    """Returns a function that runs a command line with these server responses and returns its output."""
    monkeypatch.setattr("os.environ", {})

    def run(line, *replies):
        pending = list(replies)
        monkeypatch.setattr(Session, "call", lambda self, *_, **__: (self.check_format(), pending.pop(0))[1])
        invocation = parse_command_line(ROOT, line.split())
        module, _, name = invocation.command.run.partition(":")
        getattr(__import__(module, fromlist=[name]), name)(invocation)
        import sys

        sys.stdout.flush()
        return capfdbinary.readouterr().out.decode("utf-8", "surrogateescape")

    return run


def test_endpoint_status_prints_the_columns_and_fields_of_3_7(printed):
    assert printed("endpoint status --endpoints=h:1", STATUS) == (
        "h:1, f972f00a0b943bce, 3.7.1, 3.7.0, 25 kB, 20 kB, 17%, 2.1 GB, true, false, 2, 48, 48, , , false\n"
    )
    assert printed("endpoint status --endpoints=h:1 -w fields", STATUS) == (
        '"ClusterID" : 13070912905756444401\n"MemberID" : 17974692988723674062\n"Revision" : 15\n"RaftTerm" : 2\n'
        '"Version" : "3.7.1"\n"StorageVersion" : "3.7.0"\n"DBSize" : 24576\n"DBSizeInUse" : 20480\n'
        '"DBSizeQuota" : 2147483648\n"Leader" : 17974692988723674062\n"IsLearner" : false\n"RaftIndex" : 48\n'
        '"RaftAppliedIndex" : 48\n"Errors" : []\n"Endpoint" : "h:1"\n'
        '"DowngradeTargetVersion" : ""\n"DowngradeEnabled" : false\n\n'
    )


def test_endpoint_hashkv_prints_the_hash_revision(printed):
    reply = HashKVResponse(header=HEADER, hash=680746847, compact_revision=-1, hash_revision=23)
    assert printed("endpoint hashkv --endpoints=h:1", reply) == "h:1, 680746847, 23\n"
    assert printed("endpoint hashkv --endpoints=h:1 -w json", reply).endswith(
        '"hash":680746847,"compact_revision":-1,"hash_revision":23}}]\n'
    )


def test_endpoint_health_fails_while_an_alarm_is_active(printed):
    alarms = AlarmResponse(alarms=[AlarmMember(memberID=7, alarm=AlarmType.NOSPACE)])
    with pytest.raises(CommandFailed, match="unhealthy cluster"):
        printed("endpoint health --endpoints=h:1", RangeResponse(), alarms)


def test_alarm_list_and_disarm_print_the_alarms(printed):
    alarms = AlarmResponse(header=HEADER, alarms=[AlarmMember(memberID=7, alarm=AlarmType.NOSPACE)])
    assert printed("alarm list", alarms) == "memberID:7 alarm:NOSPACE\n"
    assert printed("alarm disarm -w json", alarms, alarms) == '{"alarms":[{"memberID":7,"alarm":1}]}\n'
    assert printed("alarm disarm -w json", AlarmResponse(header=HEADER)) == "{}\n"


def test_member_list_prints_status_and_hex_ids(printed):
    reply = MemberListResponse(header=HEADER, members=MEMBERS)
    assert printed("member list", reply) == (
        "f972f00a0b943bce, started, a, http://a:1, http://a:2,http://a:3, false\n"
        "b65ccd0fa77acdba, unstarted, , http://b:1, , true\n"
    )
    assert printed("member list -w json --hex", reply).startswith(
        '{"header":{"cluster_id":"b5653608fdae86f1","member_id":"f972f00a0b943bce","revision":15,"raft_term":2},'
        '"members":[{"ID":"f972f00a0b943bce","name":"a"'
    )


def test_member_add_prints_environment_for_the_new_member(printed):
    reply = MemberAddResponse(header=HEADER, member=MEMBERS[1], members=MEMBERS)
    assert printed("member add new --peer-urls=http://b:1 --learner", reply) == (
        "Member b65ccd0fa77acdba added as learner to cluster b5653608fdae86f1\n\n"
        'ETCD_NAME="new"\n'
        'ETCD_INITIAL_CLUSTER="a=http://a:1,new=http://b:1"\n'
        'ETCD_INITIAL_ADVERTISE_PEER_URLS="http://b:1"\n'
        'ETCD_INITIAL_CLUSTER_STATE="existing"\n'
    )


def test_hex_flag_encodes_keys_values_and_ids(printed):
    reply = RangeResponse(header=HEADER, kvs=[KeyValue(key=b"k1", value=b"\xff", lease=0x4D2)], count=1)
    assert printed("get k1 --hex", reply) == "\\x6b\\x31\n\\xff\n"
    spaces = RangeResponse(header=HEADER, kvs=[KeyValue(key=b" x ")], count=1)
    assert printed("get k1 --hex", spaces) == "\\x20\\x78\\x20\n\n"
    fields = printed("get k1 --hex -w fields", reply)
    assert fields.startswith('"ClusterID" : b5653608fdae86f1\n"MemberID" : f972f00a0b943bce\n')
    assert '"Key" : "k1"\n' in fields
    assert '"Lease" : 00000000000004d2\n' in fields


def test_protobuf_output_is_the_serialized_response(printed):
    reply = RangeResponse(header=HEADER, kvs=[KeyValue(key=b"k1", value=b"1")], count=1)
    out = printed("get k1 -w protobuf", reply).encode("utf-8", "surrogateescape")
    assert RangeResponse.FromString(out) == reply


def test_protobuf_output_of_lease_grant_is_only_the_header(printed):
    reply = LeaseGrantResponse(header=ResponseHeader(revision=5), ID=7, TTL=10)
    assert printed("lease grant 10 -w protobuf", reply).encode() == reply.header.SerializeToString()


@pytest.mark.parametrize(
    "line", ["put a 1 -w table", "move-leader 7 -w fields", "lease revoke 7 -w protobuf", "endpoint status -w protobuf"]
)
def test_unsupported_output_format_is_rejected_before_any_request(printed, line):
    with pytest.raises(CommandFailed, match="not supported as output format") as caught:
        printed(line)
    assert caught.value.code == 4
