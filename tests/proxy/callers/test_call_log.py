"""--experimental-enable-grpc-logging: a line for each call that has ended."""

import orjson

from kvorum.errors import EMPTY_KEY, Code
from kvorum.pb.rpc_pb2 import LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest
from loadtest.harness.launcher import wait_until
from tests.calls import Api
from tests.servers import start_in_process, start_in_process_proxy


def test_unary_and_streaming_calls_are_logged_on_completion() -> None:
    with (
        start_in_process() as member,
        start_in_process_proxy([member.address], {"experimental-enable-grpc-logging": "true"}) as proxy,
    ):

        def lines() -> list[tuple[str, str]]:
            logged = [orjson.loads(line) for line in proxy.log_path.read_bytes().splitlines() if line.startswith(b"{")]
            return [(line["grpc-method"], line["msg"]) for line in logged if "grpc-method" in line]

        with Api(proxy.address) as api:
            api(PutRequest(key=b"k", value=b"secret"))
            assert api(RangeRequest(key=b"k")).kvs[0].value == b"secret"
            assert api.status(PutRequest()) == EMPTY_KEY
            api(LeaseTimeToLiveRequest(ID=1))
            with api.watch() as stream:
                stream.send(WatchRequest(create_request=WatchCreateRequest(key=b"k", start_revision=1)))
                stream.wait(lambda replies: [reply for reply in replies if reply.events])
        expected = [
            ("Put", "finished unary call with code OK"),
            ("Range", "finished unary call with code OK"),
            ("Put", "finished unary call with code InvalidArgument"),
            ("LeaseTimeToLive", "finished unary call with code OK"),
            ("Watch", "finished streaming call with code Canceled"),
        ]
        assert EMPTY_KEY.code == Code.INVALID_ARGUMENT
        wait_until(
            lambda: len([entry for entry in lines() if entry[0] != "Authenticate"]) >= len(expected), "all lines"
        )
        assert [line for line in lines() if line in expected] == expected
        assert "secret" not in proxy.log_path.read_text()
