"""Batches of renewals in the front: validation, the queries to the leader, and the responses."""

from types import SimpleNamespace

import pytest

from kvorum import errors
from kvorum.base.protocol.relayed_renewals import (
    ACCEPTS_BATCHES,
    MAX_BATCH_RENEWALS,
    MAX_TOKEN_BYTES,
    PER_RENEWAL_TOKEN,
    encode_error,
    with_number,
)
from kvorum.base.wire.peer import Peer
from kvorum.errors import Code
from kvorum.node.front.dispatch import lease_forwarding
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Caller, Limits, Member
from kvorum.node.front.services.lease import MAX_PENDING_KEEP_ALIVES, KeepAliveStream
from kvorum.node.links.requests import BATCHED, INTERNAL_USER, AuthMethod, pack_user
from kvorum.pb.relay_pb2 import BatchedRenewals, RelayedRenewalRequest, RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader
from tests.fakes import Stream
from tests.node.front.calls import make_calls
from tests.node.front.services.harness import CLUSTER, MEMBER

HEADER = ResponseHeader(revision=3)
USERS = {name: pack_user(name, 1, AuthMethod.LOGIN) for name in ("ann", "bob", "cat")}


class Front:
    """One keep-alive stream. Only the token `ann` is cached, and the test replies for the leader."""

    def __init__(self, token=None, proxy_name=""):
        self.soon, self.queries, self.lookups = [], [], {}
        calls = KeyspaceCalls(make_calls(member=MEMBER, call_soon=self.soon.append))
        self.member = Member(MEMBER, CLUSTER, Limits(1_572_864, 128, 2, 7.0), calls, term=2, leader=MEMBER)
        calls.auth_enabled, calls.query_leader = token is not None, self._query_leader
        self.member.tokens.cached_user = {"ann": USERS["ann"]}.get
        self.member.tokens.resolve = lambda token, on_done, _is_release: self.lookups.update({token: on_done})
        self.stream = Stream()
        self.stream.peer = Peer("a", proxy_name=proxy_name, is_grpc=True)
        self.handler = KeepAliveStream(self.member, self.stream)
        self.handler.caller = Caller(token=token)

    def _query_leader(self, call, _op, body, flags, user, _count=1):
        request = (BatchedRenewals if flags & BATCHED else LeaseKeepAliveRequest).FromString(body)
        self.queries.append(SimpleNamespace(call=call, request=request, user=user))

    def send(self, **fields):
        self.handler.on_message(RelayedRenewalRequest(**fields).SerializeToString())
        self.run_once()

    def run_once(self):
        while self.soon:
            self.soon.pop(0)()

    def serve(self, *ttls_s):
        self.queries.pop(0).call.reply(RelayedRenewalResponse(header=HEADER, batch_ttls=ttls_s).SerializeToString())

    @property
    def pending(self):
        return [(query.request, query.user) for query in self.queries]


def batch_response(numbers, ttls_s):
    return RelayedRenewalResponse(header=HEADER, batch_numbers=numbers, batch_ttls=ttls_s).SerializeToString()


@pytest.mark.parametrize("offers", [True, False])
def test_batches_are_accepted_only_on_an_offer(offers):
    front = Front()
    front.send(ID=7, number=1, offers_batches=offers)
    assert front.stream.sent == [ACCEPTS_BATCHES] * offers
    assert [request.ID for request, _ in front.pending] == [7]


@pytest.mark.parametrize(
    ("token", "fields", "reason"),
    [
        (None, {"batch_ids": range(MAX_BATCH_RENEWALS + 1)}, "exceeds"),
        (PER_RENEWAL_TOKEN, {"batch_ids": range(4), "batch_tokens": [bytes(MAX_TOKEN_BYTES)] * 4}, "exceeds"),
        (None, {"number": 0}, "out of range"),
        (None, {"number": (1 << 64) - 1}, "out of range"),
        (PER_RENEWAL_TOKEN, {}, "one token"),
        (PER_RENEWAL_TOKEN, {"batch_tokens": [b"ann"] * 3}, "one token"),
    ],
)
def test_invalid_batch_closes_the_stream_and_renews_nothing(token, fields, reason):
    front = Front(token)
    front.send(**{"number": 1, "batch_ids": [1, 2]} | fields)
    code, text = front.stream.end_status
    assert (code, front.queries, front.lookups) == (Code.INVALID_ARGUMENT, [], {}) and reason in text


@pytest.mark.parametrize(
    ("ttls_s", "together", "repeated"),
    [
        ((10, 20, 30), [batch_response([5, 6, 7], [10, 20, 30])], []),
        ((0, 20, 0), [batch_response([6], [20])], [1, 3]),
        ((0, 0, 0), [], [1, 2, 3]),
        ((), [], [1, 2, 3]),
    ],
    ids=["all", "some", "none", "leader of an earlier release"],
)
def test_renewals_that_the_leader_leaves_are_repeated_singly_as_their_user(ttls_s, together, repeated):
    front = Front("ann")
    front.send(number=5, batch_ids=[1, 2, 3], batch_tokens=[b"bob"] * 3)  # only a relaying stream has such tokens
    front.handler.on_half_close()
    assert front.pending == [(BatchedRenewals(ids=[1, 2, 3], users=[USERS["ann"]] * 3), INTERNAL_USER)]
    front.serve(*ttls_s)
    assert front.pending == [(LeaseKeepAliveRequest(ID=lease), USERS["ann"]) for lease in repeated]
    singles = [LeaseKeepAliveResponse(ID=lease).SerializeToString() for lease in repeated]
    for query, response in zip(front.queries, singles, strict=True):
        query.call.reply(response)
    numbered = [with_number(response, lease + 4) for response, lease in zip(singles, repeated, strict=True)]
    assert (front.stream.sent, front.stream.end_status) == (together + numbered, (0, ""))


def test_token_lookups_delay_only_their_own_renewals_which_then_share_a_query():
    front = Front(PER_RENEWAL_TOKEN)
    front.send(number=1, batch_ids=[1, 2, 3, 4], batch_tokens=[b"bob", b"ann", bytes(MAX_TOKEN_BYTES + 1), b"cat"])
    assert front.stream.sent == [with_number(encode_error(3, *errors.INVALID_AUTH_TOKEN), 3)]
    assert front.pending == [(BatchedRenewals(ids=[2], users=[USERS["ann"]]), INTERNAL_USER)]
    front.serve(20)
    for token, on_done in front.lookups.items():
        on_done(USERS[token])
    front.run_once()
    assert front.pending == [(BatchedRenewals(ids=[1, 4], users=[USERS["bob"], USERS["cat"]]), INTERNAL_USER)]
    front.serve(10, 40)
    assert front.stream.sent[1:] == [batch_response([2], [20]), batch_response([1, 4], [10, 40])]


@pytest.mark.parametrize(("ttls_s", "is_overtaken"), [((0, 9), True), ((9, 0), False)])
def test_timeout_of_a_repeated_renewal_closes_the_stream_unless_a_later_one_succeeded(ttls_s, is_overtaken):
    front = Front()
    front.send(number=1, batch_ids=[1, 2])
    front.serve(*ttls_s)
    front.queries[0].call.fail(*errors.TIMEOUT)
    assert front.stream.end_status == (None if is_overtaken else errors.TIMEOUT)
    assert front.stream.sent[1:] == [with_number(encode_error(1, *errors.TIMEOUT), 1)] * is_overtaken


@pytest.mark.parametrize("status", [errors.TIMEOUT, errors.NO_LEADER, errors.IS_RETIRED])
def test_failed_query_closes_the_stream_with_its_status(status):
    front = Front()
    front.send(number=1, batch_ids=[1, 2])
    front.queries[0].call.fail(*status)
    assert (front.stream.sent, front.stream.end_status) == ([], status)


def test_stream_is_not_read_while_too_many_renewals_are_pending_or_unsent():
    front, batches = Front(), MAX_PENDING_KEEP_ALIVES // MAX_BATCH_RENEWALS + 1
    for _ in range(batches):
        assert front.stream.reading
        front.handler.on_message(RelayedRenewalRequest(number=1, batch_ids=range(250)).SerializeToString())
    front.run_once()
    assert [len(request.ids) for request, _ in front.pending] == [MAX_BATCH_RENEWALS] * batches
    front.stream.writable = False
    for _ in range(batches):
        front.serve(*[9] * MAX_BATCH_RENEWALS)
    assert not front.stream.reading
    front.stream.writable = True
    front.handler.on_writable()
    assert front.stream.reading and len(front.stream.sent) == batches


def test_each_renewal_of_a_batch_counts_toward_the_fronts_limit(monkeypatch):
    monkeypatch.setattr(lease_forwarding, "MAX_REQUESTS", 4)
    front = Front()
    del front.member.calls.query_leader
    front.send(number=1, batch_ids=[1, 2, 3, 4])
    assert front.stream.end_status is None
    front.send(number=5, batch_ids=[5, 6])
    assert front.stream.end_status == errors.REQUEST_TOO_MANY_REQUESTS


@pytest.mark.parametrize(("proxy_name", "listed"), [("", [1, 3]), ("proxy0", [])])
def test_renewed_leases_are_listed_for_the_connection_unless_the_proxy_lists_its_clients(proxy_name, listed):
    front = Front(proxy_name=proxy_name)
    front.send(number=1, batch_ids=[1, 2, 3])
    front.serve(60, 0, 60)
    assert list(front.member.renewals.current()) == [(front.stream.peer.session, lease) for lease in listed]
