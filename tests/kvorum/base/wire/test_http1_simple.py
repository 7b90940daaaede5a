"""The fast path of HTTP/1.1 against h11: whatever it accepts or sends, h11 reads in the same way."""

import random

import h11
import pytest

from kvorum.base.wire.http1.simple import parse, response_head
from tests.kvorum.base.wire.http1_site import connect, read_until, serving, site
from tests.seeds import rounds, seed

__all__ = ["serving", "site"]

FIELDS = [
    *(b"Host: a", b"Host: a", b"Host: a", b"Accept: */*", b"Authorization: Basic YTpi", b"X: a  b", b"X:a", b"X: a "),
    *(
        b"Content-Length: 3",
        b"content-length: 03",
        b"Content-Length: +3",
        b"Content-Length: 3, 3",
        b"Content-Length : 3",
    ),
    *(b"Connection: Keep-Alive", b"Connection: close", b"Connection: keep-alive, close", b"Upgrade: websocket"),
    *(b"Transfer-Encoding: chunked", b"Expect: 100-continue", b" folded", b"X: \xff"),
]


@pytest.mark.slow
@pytest.mark.rounds
def test_fast_path_parses_accepted_requests_exactly_like_h11():
    rng, accepted = random.Random(seed()), 0
    for _ in range(rounds(60_000)):
        line = b"%b /a?b=%%20 HTTP/1.1" % rng.choice([b"GET", b"PUT", b"POST", b"DELETE", b"HEAD"])
        data = bytearray(b"\r\n".join([line, *rng.sample(FIELDS, rng.randint(0, 3)), b"", rng.choice([b"", b"abc"])]))
        if rng.random() < 0.5:
            at = rng.randrange(len(data))
            data[at : at + rng.randint(0, 1)] = rng.choice([b"", b"\r", b"\n", b"\0", b" ", b"\t", b":", b"0", b"\x7f"])
        if (request := parse(bytes(data), 1 << 16)) is None:
            continue
        accepted += 1
        server = h11.Connection(h11.SERVER)
        server.receive_data(bytes(data))
        head = server.next_event()
        assert (head.method, head.target, tuple(head.headers)) == request[:3]
        assert not request.body or server.next_event().data == request.body
        assert isinstance(server.next_event(), h11.EndOfMessage)
        assert (server.their_state, server.trailing_data[0]) == (h11.DONE, b"")
    assert accepted > 100


@pytest.mark.parametrize("field", [*FIELDS, b"X"])
def test_fast_path_accepts_no_incomplete_head(field):
    head = b"GET / HTTP/1.1\r\nHost: a\r\n%b\r\n\r\n" % field
    assert not any(parse(head[:end], 1 << 16) for end in range(len(head)))


@pytest.mark.parametrize(
    ("status", "headers", "is_chunked", "closes"),
    [
        (200, [], True, False),
        (200, [(b"Content-Length", b"0")], False, False),
        (200, [(b"X", b"content-length: 1"), (b"Connection", b"close")], True, True),
        (200, [(b"Transfer-Encoding", b"chunked")], True, False),
        (204, [], False, False),
    ],
)
def test_fast_path_response_heads_are_valid_for_h11(status, headers, is_chunked, closes):
    head = response_head(status, headers, 0)
    assert head[1:] == (is_chunked, closes)
    client = h11.Connection(h11.CLIENT)
    client.send(h11.Request(method="GET", target="/", headers=[("host", "a")]))
    client.receive_data(head.data + b"0\r\n\r\n" * is_chunked)
    assert client.next_event().status_code == status
    assert isinstance(client.next_event(), h11.EndOfMessage)
    assert (client.their_state is h11.MUST_CLOSE, client.trailing_data[0]) == (closes, b"")


@pytest.mark.parametrize("value", [b"a\r\nX: b", b"a\nb", b"a\rb", b"a\0"])
def test_header_value_with_newline_or_nul_is_rejected(value):
    with pytest.raises(ValueError, match="invalid header"):
        response_head(200, [(b"X", value)], 0)


def test_fast_path_and_chunked_requests_alternate_on_one_connection(serving):
    simple = b"PUT /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\none"
    chunked = b"PUT /echo HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\ntwo\r\n0\r\n\r\n"
    with connect(serving) as connection:
        for request, last in 2 * [(simple, b"one"), (chunked, b"two"), (simple + chunked, b"two")]:
            connection.sendall(request)
            assert read_until(connection, last).count(b"200 OK") == request.count(b"PUT")


def test_request_arriving_during_a_fast_path_response_waits_for_it(serving, site):
    with connect(serving) as connection:
        connection.sendall(b"GET /open HTTP/1.1\r\nhost: a\r\n\r\n")
        read_until(connection, b"6\r\nfirst\n\r\n")
        connection.sendall(b"GET /hello HTTP/1.1\r\nhost: a\r\n\r\n")
        serving.call(site.open_exchanges[0].finish)
        assert read_until(connection, b"hello").startswith(b"0\r\n\r\nHTTP/1.1 200 OK")
