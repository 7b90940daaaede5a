"""Rules J: the JSON gateway."""

import base64
import http.client
import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any

import pytest

from kvorum.pb.rpc_pb2 import LeaseRevokeRequest, StatusRequest
from loadtest.harness.launcher import Kind
from tests.differential.http_requests import http_request
from tests.differential.side import Side, differs
from tests.servers import start_in_process
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

CORS = {
    "Access-Control-Allow-Methods": "POST, GET, OPTIONS, PUT, DELETE",
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Allow-Headers": "accept, content-type, authorization",
}


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def put(api: Side, name: str, value: bytes = b"", **fields: Any) -> Any:
    return http_request(api, "/v3/kv/put", {"key": b64(api.key(name)), "value": b64(value), **fields}).json


@pytest.mark.slow
def test_J1_J3_J4_J5_responses_use_proto_names_base64_string_ints_and_omit_defaults(api: Side) -> None:
    lease = api.grant()
    at = int(put(api, "a", b"\xff\xfe", lease=lease)["header"]["revision"])
    response = http_request(api, "/v3/kv/range", {"key": b64(api.key("a"))}).json
    assert response["kvs"] == [
        {
            "key": b64(api.key("a")),
            "create_revision": str(at),
            "mod_revision": str(at),
            "version": "1",
            "value": "//4=",
            "lease": str(lease),
        }
    ]
    assert response["count"] == "1"
    assert set(response["header"]) == {"cluster_id", "member_id", "revision", "raft_term"}
    assert all(isinstance(value, str) for value in response["header"].values())
    assert "more" not in response
    deleted = http_request(api, "/v3/kv/deleterange", {"key": b64(api.key("a")), "prev_kv": True}).json
    assert set(deleted) == {"header", "deleted", "prev_kvs"}
    assert set(http_request(api, "/v3/kv/range", {"key": b64(api.key("a"))}).json) == {"header"}


def test_J1_responses_keep_upper_and_camel_case_proto_field_names(api: Side) -> None:
    granted = http_request(api, "/v3/lease/grant", {"TTL": "600"}).json
    assert set(granted) == {"header", "ID", "TTL"}
    time_to_live = http_request(api, "/v3/lease/timetolive", {"ID": granted["ID"], "keys": True}).json
    assert set(time_to_live) == {"header", "ID", "TTL", "grantedTTL"}
    status = http_request(api, "/v3/maintenance/status", {}).json
    assert {"dbSize", "raftTerm", "raftIndex", "dbSizeInUse"} <= set(status)
    assert {"ID", "name", "peerURLs", "clientURLs"} == set(
        http_request(api, "/v3/cluster/member/list", {}).json["members"][0]
    )


@pytest.mark.parametrize("name", ["range_end", "rangeEnd"])
def test_J2_requests_accept_snake_and_camel_case_and_ignore_unknown_fields(api: Side, name: str) -> None:
    put(api, "a")
    response = http_request(
        api, "/v3/kv/range", {"key": b64(api.prefix), name: b64(api.prefix_end), "no_such_field": {"x": [1]}}
    )
    assert response.json["count"] == "1"


@pytest.mark.parametrize("limit", [1, "1"])
def test_J4_int64_is_accepted_as_number_or_string(api: Side, limit: int | str) -> None:
    put(api, "a")
    put(api, "b")
    response = http_request(
        api, "/v3/kv/range", {"key": b64(api.prefix), "range_end": b64(api.prefix_end), "limit": limit}
    ).json
    assert (len(response["kvs"]), response["more"], response["count"]) == (1, True, "2")


@differs("X33")
def test_J5_url_safe_and_unpadded_base64_is_accepted(api: Side) -> None:
    api.prefix = b"\xfb\xef\xff" + api.prefix
    api.put("a")
    unpadded = base64.urlsafe_b64encode(api.key("a")).decode().rstrip("=")
    assert http_request(api, "/v3/kv/range", {"key": unpadded}).json["count"] == "1"


def test_J5_invalid_base64_is_rejected(api: Side) -> None:
    response = http_request(api, "/v3/kv/range", {"key": "!!!!"})
    assert (response.status, response.json["code"]) == (400, 3)


@pytest.mark.parametrize("order", ["DESCEND", 2])
def test_J6_enum_is_accepted_as_name_or_number(api: Side, order: str | int) -> None:
    put(api, "a")
    put(api, "b")
    fields = {"key": b64(api.prefix), "range_end": b64(api.prefix_end), "sort_order": order}
    kvs = http_request(api, "/v3/kv/range", fields).json["kvs"]
    assert [base64.b64decode(kv["key"]) for kv in kvs] == [api.key("b"), api.key("a")]


@pytest.mark.slow
def test_J6_unknown_enum_name_is_rejected_and_responses_use_enum_names(fresh: Side) -> None:
    response = http_request(fresh, "/v3/kv/range", {"key": b64(b"a"), "sort_order": "SIDEWAYS"})
    assert (response.status, response.json["code"]) == (400, 3)
    raised = http_request(
        fresh, "/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": "5", "alarm": "NOSPACE"}
    ).json
    assert raised["alarms"] == [{"memberID": "5", "alarm": "NOSPACE"}]


def test_J7_oneof_is_encoded_by_its_field_name(api: Side) -> None:
    key = b64(api.key("a"))
    body = {
        "compare": [{"key": key, "target": "CREATE", "create_revision": "0"}],
        "success": [{"request_put": {"key": key, "value": b64(b"1")}}],
        "failure": [{"requestRange": {"key": key}}],
    }
    first, second = http_request(api, "/v3/kv/txn", body).json, http_request(api, "/v3/kv/txn", body).json
    assert first["succeeded"] is True and "response_put" in first["responses"][0]
    assert "succeeded" not in second
    assert second["responses"][0]["response_range"]["kvs"][0]["value"] == b64(b"1")


@differs("X33")
def test_J7_two_fields_of_one_oneof_are_rejected(api: Side) -> None:
    key = b64(api.key("a"))
    body = {"success": [{"request_put": {"key": key}, "request_range": {"key": key}}]}
    assert http_request(api, "/v3/kv/txn", body).status == 400


def test_J8_null_field_is_treated_as_unset(api: Side) -> None:
    put(api, "a")
    assert (
        http_request(api, "/v3/kv/range", {"key": b64(api.key("a")), "range_end": None, "limit": None}).json["count"]
        == "1"
    )


@pytest.mark.parametrize("body", [None, "", "{}"])
def test_J9_empty_body_is_an_empty_message(api: Side, body: str | None) -> None:
    assert http_request(api, "/v3/maintenance/status", body).json["leader"]


@pytest.mark.parametrize("body", ["{", '{"key": ', "[]", "x", '{"key": 7}', '{"limit": "one"}', '{"limit": 1.5}'])
def test_J11_bad_json_returns_invalid_argument(api: Side, body: str) -> None:
    response = http_request(api, "/v3/kv/range", body)
    assert (response.status, response.json["code"]) == (400, 3)
    assert response.json["message"]


def test_J12_J13_request_content_type_is_ignored_and_response_is_json(api: Side) -> None:
    response = http_request(
        api, "/v3/kv/range", {"key": b64(b"a")}, headers={"Content-Type": "application/x-www-form-urlencoded"}
    )
    assert response.status == 200
    assert response.headers["Content-Type"] == "application/json"
    assert response.headers["Grpc-Metadata-Content-Type"] == "application/grpc"
    assert not response.body.endswith(b"\n")


@pytest.mark.parametrize(
    ("path", "body", "error"),
    [
        ("/v3/kv/range", {}, (400, 3, "etcdserver: key is not provided")),
        ("/v3/lease/revoke", {"ID": 4711}, (404, 5, "etcdserver: requested lease not found")),
        (
            "/v3/kv/range",
            {"key": "YQ==", "revision": 1 << 62},
            (400, 11, "etcdserver: mvcc: required revision is a future revision"),
        ),
        ("/v3/maintenance/transfer-leadership", {"targetID": 1}, (400, 9, "etcdserver: bad leader transferee")),
    ],
)
def test_J14_J15_grpc_errors_map_to_http_status_code_and_message(
    api: Side, path: str, body: dict[str, Any], error: tuple[int, int, str]
) -> None:
    response = http_request(api, path, body)
    assert response.error == error
    assert response.headers["Content-Type"] == "application/json"


@differs("X33")
def test_J14_error_body_has_only_code_and_message(api: Side) -> None:
    assert set(http_request(api, "/v3/kv/range", {}).json) == {"code", "message"}


@differs("X33")
def test_J16_J17_wrong_method_returns_501_and_unknown_path_404(api: Side) -> None:
    assert http_request(api, "/v3/kv/range", method="GET").error == (501, 12, "Method Not Allowed")
    assert http_request(api, "/v3/kv/nothing", {}).error == (404, 5, "Not Found")


def test_J18_v3beta_path_is_an_alias_but_v3alpha_is_not(api: Side) -> None:
    assert http_request(api, "/v3beta/maintenance/status", {}).json["version"]
    assert http_request(api, "/v3alpha/maintenance/status", {}).status == 404


@differs("X33")
def test_J19_hashkv_is_served_over_json(api: Side) -> None:
    assert int(http_request(api, "/v3/maintenance/hashkv", {}).json["hash_revision"]) == api.revision


def test_J20_disabled_gateway_returns_404_while_health_and_grpc_work(kind: Kind) -> None:
    with start_in_process({"enable-grpc-gateway": "false"}, kind) as server, Side(kind, server) as api:
        assert http_request(api, "/v3/kv/range", {"key": "YQ=="}).status == 404
        assert http_request(api, "/health", method="GET").status == 200
        api(StatusRequest())


@pytest.mark.parametrize("timeout", ["10S", "5000m"])
def test_J22_grpc_timeout_and_metadata_headers_are_accepted(api: Side, timeout: str) -> None:
    headers = {"Grpc-Timeout": timeout, "Grpc-Metadata-hasleader": "true"}
    assert http_request(api, "/v3/kv/range", {"key": b64(b"a")}, headers=headers).status == 200


def stream_json_lines(connection: http.client.HTTPConnection, path: str, body: str) -> Iterator[Any]:
    """Yields the objects of a streamed response, one per line, as they arrive."""
    connection.request("POST", path, body)
    response = connection.getresponse()
    assert response.status == 200
    assert response.headers["Transfer-Encoding"] == "chunked"
    while line := response.readline():
        assert line.endswith(b"\n")
        yield json.loads(line)


def test_J23_J25_watch_streams_events_of_several_watchers_as_json_lines(api: Side) -> None:
    connection = http.client.HTTPConnection(api.address, timeout=DEADLINE_S)
    create = {"key": b64(api.prefix), "range_end": b64(api.prefix_end)}
    body = "".join(json.dumps({"create_request": create | {"watch_id": watch_id}}) for watch_id in ("0", "7"))
    try:
        responses = stream_json_lines(connection, "/v3/watch", body)
        first, second = next(responses)["result"], next(responses)["result"]
        assert first["created"] is True and "watch_id" not in first
        assert (second["created"], second["watch_id"]) == (True, "7")
        api.put("a", b"1")
        api.delete("a")
        found: dict[str, list[Any]] = {"0": [], "7": []}
        while min(map(len, found.values())) < 2:
            result = next(responses)["result"]
            found[result.get("watch_id", "0")] += result["events"]
    finally:
        connection.close()
    for put_event, delete_event in found.values():
        assert "type" not in put_event and put_event["kv"]["value"] == b64(b"1")
        assert (delete_event["type"], set(delete_event["kv"])) == ("DELETE", {"key", "mod_revision"})


def test_J26_lease_keep_alive_streams_one_line_per_request(api: Side) -> None:
    lease = api.grant(600)
    connection = http.client.HTTPConnection(api.address, timeout=DEADLINE_S)
    try:
        found = list(
            stream_json_lines(connection, "/v3/lease/keepalive", json.dumps({"ID": lease}) + json.dumps({"ID": 4711}))
        )
    finally:
        connection.close()
    assert [(line["result"]["ID"], line["result"].get("TTL")) for line in found] == [
        (str(lease), "600"),
        ("4711", None),
    ]


def stream_error_code(line: Any) -> int:
    """The gRPC code of an error line; its position depends on the etcd version."""
    error = line["error"] if isinstance(line.get("error"), dict) else line
    code: int = error["code"] if "code" in error else error["grpc_code"]
    return code


@pytest.mark.slow
def test_J22_J24_P15_grpc_timeout_fails_blocked_lock_with_504_and_ends_watch_with_error_line(api: Side) -> None:
    one, two = api.grant(), api.grant()
    name = b64(api.key("lock"))
    assert http_request(api, "/v3/lock/lock", {"name": name, "lease": one}).status == 200
    body = {"create_request": {"key": b64(api.key("a"))}}
    headers = {"Grpc-Timeout": "2S"}  # with less time the calls may end before they wait
    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(http_request, api, "/v3/watch", body, headers=headers)
        waiting = http_request(api, "/v3/lock/lock", {"name": name, "lease": two}, headers=headers)
    assert (waiting.status, waiting.json["code"]) == (504, 4)
    api(LeaseRevokeRequest(ID=one))
    response = watching.result()
    created, error = map(json.loads, response.body.splitlines())
    assert (response.status, created["result"]["created"]) == (200, True)
    assert stream_error_code(error) in (4, 2)  # the gateway's deadline, or the same as UNKNOWN from the cut stream


@pytest.mark.slow
def test_J24_stream_error_before_first_line_sets_the_http_status(api: Side) -> None:
    response = http_request(api, "/v3/election/observe", {"name": b64(api.key("e"))}, headers={"Grpc-Timeout": "300m"})
    # the deadline ends the call at the gateway or, as UNKNOWN, inside Observe: what counts is that both agree
    assert (response.status, stream_error_code(response.json)) in ((504, 4), (500, 2))


def test_MA23_snapshot_streams_over_http_and_ends_with_checksum(api: Side) -> None:
    connection = http.client.HTTPConnection(api.address, timeout=DEADLINE_S)
    try:
        results = [line["result"] for line in stream_json_lines(connection, "/v3/maintenance/snapshot", "{}")]
    finally:
        connection.close()
    assert "remaining_bytes" not in results[-1] and len(base64.b64decode(results[-1]["blob"])) == 32
    assert sum(len(base64.b64decode(result["blob"])) for result in results) % 512 == 32


def websocket_frame(text: bytes) -> bytes:
    """One masked text frame (RFC 6455, section 5.2) of less than 126 bytes; the mask is zero, so the text stays."""
    assert len(text) < 126
    return bytes([0x81, 0x80 | len(text), 0, 0, 0, 0]) + text


def websocket_texts(file: IO[bytes]) -> Iterator[Any]:
    """Yields the JSON object of each received text frame."""
    while len(head := file.read(2)) == 2:
        opcode, length = head[0] & 15, head[1] & 127
        if length >= 126:
            length = int.from_bytes(file.read(2 if length == 126 else 8), "big")
        data = file.read(length)
        if opcode == 1:
            yield json.loads(data)


def test_J27_watch_works_over_websocket(api: Side) -> None:
    host, port = api.address.split(":")
    upgrade = (
        f"GET /v3/watch HTTP/1.1\r\nHost: {api.address}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    create = json.dumps({"create_request": {"key": b64(api.key("a"))}})
    with (
        socket.create_connection((host, int(port)), timeout=DEADLINE_S) as connection,
        connection.makefile("rb") as file,
    ):
        connection.sendall(upgrade.encode())
        assert file.readline().startswith(b"HTTP/1.1 101 ")
        header_lines = (line.rstrip(b"\r\n").partition(b": ") for line in iter(file.readline, b"\r\n"))
        headers = {name.lower(): value for name, _, value in header_lines}
        assert headers[b"sec-websocket-accept"] == b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        connection.sendall(websocket_frame(create.encode()))
        responses = websocket_texts(file)
        assert next(responses)["result"]["created"] is True
        api.put("a", b"1")
        assert next(responses)["result"]["events"][0]["kv"]["value"] == b64(b"1")


@pytest.mark.parametrize("path", ["/v3/lease/leases", "/v3/kv/lease/leases"])
def test_L19_lease_calls_are_served_under_both_path_prefixes(api: Side, path: str) -> None:
    lease = api.grant()
    assert str(lease) in [found["ID"] for found in http_request(api, path, {}).json["leases"]]
    prefix = path.removesuffix("leases")
    assert http_request(api, prefix + "timetolive", {"ID": str(lease)}).json["grantedTTL"] == "3600"
    assert http_request(api, prefix + "revoke", {"ID": str(lease)}).status == 200


@pytest.mark.parametrize(("method", "path"), [("GET", "/health"), ("POST", "/v3/kv/range"), ("GET", "/nowhere")])
def test_J28_every_response_has_cors_headers(api: Side, method: str, path: str) -> None:
    response = http_request(api, path, "{}" if method == "POST" else None, method=method)
    assert {name: response.headers[name] for name in CORS} == CORS


def test_J28_options_on_any_path_returns_200_with_cors_headers(api: Side) -> None:
    for path in ("/", "/v3/kv/put", "/nowhere"):
        response = http_request(api, path, method="OPTIONS")
        assert (response.status, response.body) == (200, b"")
        assert {name: response.headers[name] for name in CORS} == CORS


def test_J29_cors_flag_allows_only_listed_origins(kind: Kind) -> None:
    with (
        start_in_process({"cors": "http://one.example:81,http://two.example:81"}, kind) as server,
        Side(kind, server) as api,
    ):
        for origin, allowed in (("http://two.example:81", "http://two.example:81"), ("http://three.example:81", None)):
            response = http_request(api, "/health", method="GET", headers={"Origin": origin})
            assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, allowed)


def test_J30_host_whitelist_rejects_other_hosts_with_421(kind: Kind) -> None:
    with start_in_process({"host-whitelist": "good.example"}, kind) as server, Side(kind, server) as api:
        assert http_request(api, "/health", method="GET", headers={"Host": "good.example:1234"}).status == 200
        rejected = http_request(api, "/health", method="GET", headers={"Host": "bad.example"})
        assert (rejected.status, b"CVE-2018-5702" in rejected.body) == (421, True)
        assert rejected.headers["Access-Control-Allow-Origin"] is None
        api(StatusRequest())
