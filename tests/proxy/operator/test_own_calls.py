"""The logins for the proxy's own calls: renewing a token, and replacing an operator."""

import gc
import json
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE, MEMBER_LIST, OPERATOR_LIST, RANGE
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.client import api
from kvorum.client.exceptions import EtcdError
from kvorum.pb.operator_pb2 import Catalog
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse, MemberListResponse, RangeRequest, RangeResponse
from kvorum.proxy.keyspaces import cluster
from kvorum.proxy.keyspaces.cluster import _ROOT_CHECK
from kvorum.proxy.operator.login import LOGIN_BACKOFF, REJECTED_LOGIN, Operator
from kvorum.proxy.operator.own_calls import OWN_CALL_FIELDS, OwnCore
from kvorum.proxy.operator.usage_tracking import ReaderCore
from kvorum.proxy.settings.namespaces_file import Account

FIRST, SECOND = Account("first", "secret"), Account("second", "secret")


class Harness:
    def __init__(self, upstream):
        self.upstream = upstream
        self.records = []
        self.logger = Logger((lambda _level, line: self.records.append(json.loads(line)),), Level.INFO, LogFormat.JSON)
        self.statuses = []

    def use(self, core, account=FIRST):
        self.core = core
        core.set_account(account)

    def call(self, count=1):
        async def call():
            try:
                await self.core.call(api.RANGE, RangeRequest())
                self.statuses.append(None)
            except EtcdError as error:
                self.statuses.append((error.code, error.message))

        for _ in range(count):
            self.run(call())

    def denied_call(self):
        self.call()
        self.upstream.reject(RANGE, *errors.USER_EMPTY)

    def run(self, coroutine):
        self.upstream.spawn(coroutine)
        self.upstream.settle()

    def grant(self, token):
        """Returns the user who has logged in."""
        request = self.upstream.respond(AUTHENTICATE, AuthenticateResponse(token=token))
        return AuthenticateRequest.FromString(request).name

    @property
    def pending(self):
        return [(path, metadata) for path, _, _, metadata in self.upstream.calls]


@pytest.fixture
def harness(core_upstream):
    created = Harness(core_upstream)
    created.use(OwnCore(core_upstream, 1.0))
    return created


def with_token(token):
    return ((b"token", token.encode()),)


def test_calls_share_one_login_and_renew_a_rejected_token_once(harness):
    harness.call(2)
    for token in ("one", "two"):
        assert harness.pending == [(AUTHENTICATE, ())]
        harness.grant(token)
        assert harness.pending == [(RANGE, with_token(token))] * 2
        for _ in range(2):
            harness.upstream.reject(RANGE, *errors.INVALID_AUTH_TOKEN)
    assert harness.statuses == [errors.INVALID_AUTH_TOKEN] * 2 and not harness.pending


def test_failed_login_fails_its_calls_and_the_next_call_logs_in_again(harness):
    harness.call(2)
    harness.upstream.reject(AUTHENTICATE, *errors.NO_LEADER)
    assert harness.statuses == [errors.NO_LEADER] * 2 and not harness.pending
    harness.call()
    assert harness.pending == [(AUTHENTICATE, ())]


def test_failed_login_of_the_reader_is_reported_and_calls_have_no_token(harness):
    harness.use(ReaderCore(harness.upstream, harness.logger))
    harness.call()
    harness.upstream.reject(AUTHENTICATE, *errors.NO_LEADER)
    assert [(record["user"], record["error"]) for record in harness.records] == [("first", errors.NO_LEADER.message)]
    assert harness.pending == [(RANGE, ())]


def test_token_of_a_user_replaced_during_its_login_is_not_used(harness):
    harness.call()
    harness.core.set_account(SECOND)
    harness.grant("stale")
    assert harness.grant("new") == "second"
    assert harness.pending == [(RANGE, with_token("new"))]


def test_login_is_repeated_once_authentication_is_enabled(harness):
    harness.call()
    harness.upstream.reject(AUTHENTICATE, *errors.AUTH_NOT_ENABLED)
    harness.upstream.reject(RANGE, *errors.PERMISSION_DENIED)
    assert harness.pending == [(AUTHENTICATE, ())]


def test_wrong_password_is_logged_once_and_retried_after_a_pause_without_cycles(harness):
    harness.use(Operator(harness.upstream, "c0", harness.logger))
    gc.collect()
    gc.disable()
    try:
        for _ in range(3):
            harness.denied_call()
            harness.upstream.reject(AUTHENTICATE, *errors.AUTH_FAILED)
            harness.denied_call()
            assert not harness.pending
            harness.upstream.clock.advance(LOGIN_BACKOFF.max_s)
        assert gc.collect() == 0
    finally:
        gc.enable()
    assert harness.statuses == [errors.AUTH_FAILED] * 6
    assert [record["msg"] for record in harness.records] == [REJECTED_LOGIN]


def test_previous_operator_serves_until_the_reloaded_one_is_accepted(harness):
    upstream = harness.upstream

    def accept(token, user):
        assert harness.grant(token) == user
        upstream.respond(MEMBER_LIST, MemberListResponse())
        assert harness.pending == [(RANGE, with_token(token))]
        upstream.respond(RANGE, RangeResponse())

    harness.use(Operator(upstream, "c0", harness.logger))
    harness.denied_call()
    accept("one", "first")
    harness.core.set_account(SECOND)
    harness.call()
    upstream.reject(AUTHENTICATE, *errors.AUTH_FAILED)
    assert harness.pending == [(RANGE, with_token("one"))]
    upstream.reject(RANGE, *errors.INVALID_AUTH_TOKEN)
    upstream.reject(AUTHENTICATE, *errors.AUTH_FAILED)
    accept("two", "first")
    upstream.clock.advance(LOGIN_BACKOFF.max_s)
    harness.call()
    accept("three", "second")
    assert harness.statuses == [None] * 3
    assert [record["user"] for record in harness.records] == ["first", "second", "second"]
    harness.core.set_account(None)
    harness.call()
    upstream.reject(MEMBER_LIST, *errors.USER_EMPTY)
    assert harness.pending == [(RANGE, with_token("three"))]
    upstream.respond(RANGE, RangeResponse())
    assert harness.core.is_rejected and "still needs the removed operator" in harness.records[-1]["msg"]
    upstream.clock.advance(LOGIN_BACKOFF.max_s)
    harness.call()
    upstream.respond(MEMBER_LIST, MemberListResponse())
    assert harness.pending == [(RANGE, ())] and not harness.core.metadata


def test_successful_poll_clears_the_rejection_of_any_other_call(harness):
    harness.use(Operator(harness.upstream, "c0", harness.logger), None)
    harness.denied_call()
    assert harness.core.is_rejected
    harness.run(harness.core.call(*_ROOT_CHECK))
    harness.upstream.respond(OPERATOR_LIST, Catalog())
    assert not harness.core.is_rejected


@pytest.mark.parametrize("has_token", [False, True])
def test_operator_of_the_endpoints_must_be_root_only_once_a_login_has_served_the_polls(harness, monkeypatch, has_token):
    for name in ("HealthProber", "ReplyBudget"):
        monkeypatch.setattr(cluster, name, Mock())
    upstream, entry = harness.upstream, Mock(operator=FIRST)
    upstream.search, operator = Mock(), Operator(upstream, "c0", harness.logger)
    home = cluster.Cluster(entry, Mock(has_credentials=False), harness.logger, Mock(), Mock(), Mock(), operator)
    harness.run(home._poll(set()))
    if has_token:
        upstream.reject(OPERATOR_LIST, *errors.USER_EMPTY)
        harness.grant("root")
        upstream.respond(MEMBER_LIST, MemberListResponse())
    upstream.respond(OPERATOR_LIST, Catalog())
    assert operator.check[0].path == (OPERATOR_LIST if has_token else MEMBER_LIST)


def test_operator_uses_the_credential_first_and_keeps_a_token_that_reads_the_catalog(harness):
    upstream, core = harness.upstream, Operator(harness.upstream, "c0", harness.logger, as_proxy=True)
    core.check = _ROOT_CHECK
    harness.use(core)
    harness.call()
    assert harness.pending == [(RANGE, OWN_CALL_FIELDS)] and not core.metadata
    upstream.reject(RANGE, *errors.PERMISSION_DENIED)
    harness.grant("root")
    upstream.respond(OPERATOR_LIST, Catalog())
    core.set_account(SECOND)
    harness.run(core.switch())
    harness.grant("guest")
    upstream.reject(OPERATOR_LIST, *errors.PERMISSION_DENIED)
    assert core.fields == with_token("root") and [value for _, value in core.metadata] == [b"root"]
    assert core.is_rejected and harness.records[-1]["error"] == errors.PERMISSION_DENIED.message
