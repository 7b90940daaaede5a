"""Strings, tables, sizes and JSON are formatted as by Go's tools."""

import pytest

from kvorum.base.cli.go_json import dumps
from kvorum.base.cli.tables import format_size, format_table
from kvorum.base.quoting import quoted
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import PutResponse, RangeResponse, ResponseHeader, ResponseOp, StatusResponse, TxnResponse


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("k1", '"k1"'),
        (b'a\nb\x01\xff"q', r'"a\nb\x01\xff\"q"'),
        ("größe\\", '"größe\\\\"'),
        ("\x7f\u200b\U000e0001", r'"\x7f\u200b\U000e0001"'),
        (b"", '""'),
        ('{"a": "b\\n"}\n', r'"{\"a\": \"b\\n\"}\n"'),
        (b'\a\b\f\r\t\v\\x07"\0', r'"\a\b\f\r\t\v\\x07\"\x00"'),
        (b"\xc2\x80\xc2\xa0\xc3\xa9\x80\xe2\x82\xac\xe2\x82", r'"\u0080\u00a0é\x80€\xe2\x82"'),
    ],
)
def test_strings_are_quoted_like_go(text, expected):
    assert quoted(text) == expected


@pytest.mark.parametrize(
    ("size_bytes", "expected"),
    [
        (0, "0 B"),
        (9, "9 B"),
        (10, "10 B"),
        (999, "999 B"),
        (1000, "1.0 kB"),
        (9949, "9.9 kB"),
        (24576, "25 kB"),
        (20480, "20 kB"),
        (200_000, "200 kB"),
        (2**31, "2.1 GB"),
        (10**19, "10 EB"),
    ],
)
def test_byte_sizes_are_formatted_in_si_units(size_bytes, expected):
    assert format_size(size_bytes) == expected


def test_table_has_borders_uppercase_headings_and_right_aligned_cells():
    assert format_table(("endpoint", "took_ms"), [("127.0.0.1:2379", "5"), ("b", "12")]) == (
        "┌────────────────┬─────────┐\n"
        "│    ENDPOINT    │ TOOK MS │\n"
        "├────────────────┼─────────┤\n"
        "│ 127.0.0.1:2379 │       5 │\n"
        "│              b │      12 │\n"
        "└────────────────┴─────────┘\n"
    )


HEADER = ResponseHeader(cluster_id=11308265108327003722, member_id=17974692988723674062, revision=5, raft_term=2)
HEADER_JSON = '"header":{"cluster_id":11308265108327003722,"member_id":17974692988723674062,"revision":5,"raft_term":2}'


def test_protobuf_messages_are_dumped_as_etcdctl_json():
    pair = KeyValue(key=b"k1", create_revision=2, mod_revision=5, version=4, value=b"v3")
    assert dumps(RangeResponse(header=HEADER, kvs=[pair], count=1)) == (
        f'{{{HEADER_JSON},"kvs":[{{"key":"azE=","create_revision":2,"mod_revision":5,"version":4,"value":"djM="}}],"count":1}}'
    )
    put = ResponseOp(response_put=PutResponse(header=ResponseHeader(revision=5)))
    assert dumps(TxnResponse(header=HEADER, succeeded=True, responses=[put])) == (
        f'{{{HEADER_JSON},"succeeded":true,"responses":[{{"Response":{{"response_put":{{"header":{{"revision":5}}}}}}}}]}}'
    )
    status = StatusResponse(version="3.7.1")
    status.downgradeInfo.SetInParent()
    assert dumps(status) == '{"version":"3.7.1","downgradeInfo":{}}'


def test_plain_values_are_dumped_with_go_json_escaping():
    value = {"Events": None, "Canceled": False, "took": "5µs <&>\n", "keys": [b"\xff", 7]}
    assert dumps(value) == (r'{"Events":null,"Canceled":false,"took":"5µs \u003c\u0026\u003e\n","keys":["/w==",7]}')
