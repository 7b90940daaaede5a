"""The password cache and the watch limit, with the test in apply's place."""

import base64
from types import SimpleNamespace
from unittest.mock import Mock

from kvorum.base.runtime.memory import shares
from kvorum.base.wire.exchange import Request
from kvorum.node.front.member import Limits, Member
from kvorum.node.front.v2 import calls, watches
from kvorum.node.front.v2.credentials import GUEST
from kvorum.node.front.v2.responder import Responder
from kvorum.node.links import v2
from tests.fakes import pool_on


class Front:
    def __init__(self):
        self.hash, self.checks, self.statuses = b"hash of right", [], []
        self.member = Member(
            1, 2, Limits(1 << 20, 128, 2, 5.0), SimpleNamespace(read=self._read, rejection=None, auth_enabled=False)
        )
        self.pool = pool_on()
        self.calls = calls.V2Calls(self.member, SimpleNamespace(verify=self._check), self.pool)

    def _read(self, call, _op, body, _flags):
        request, caller = v2.unpack_request(body)
        if request.action == v2.Action.WATCH:
            call.reply(v2.REPLY.pack(v2.WAITING, 1, 1) + b"\0")
        elif caller.startswith(v2.PASSWORD + v2.password_proof(self.hash)):
            call.reply(v2.REPLY.pack(200, 1, 1))
        else:
            call.reply(v2.REPLY.pack(v2.CHECK_PASSWORD, 0, 0) + self.hash)

    def _check(self, password, hashed, done, _user):
        self.checks.append(password)
        done(hashed == f"hash of {password}".encode())

    def get(self, login):
        exchange = SimpleNamespace(headers=[(b"authorization", b"Basic " + base64.b64encode(login))])
        credentials = self.calls.credentials(exchange)
        self.calls.send(v2.Request(v2.Action.GET), credentials, lambda status, *_: self.statuses.append(status))


def test_password_verification_is_cached_until_hash_changes():
    front = Front()
    for login in (b"u:right", b"u:wrong", b"u:right", b"u:right"):
        front.get(login)
    front.hash = b"hash of new"
    for login in (b"u:right", b"u:new", b"u:new"):
        front.get(login)
    assert front.statuses == [200, 401, 200, 200, 401, 200, 200]
    assert front.checks == ["right", "wrong", "right", "new"]


def test_open_writes_are_charged_until_they_finish(monkeypatch):
    monkeypatch.setattr(shares, "clients", 88_000)
    front, proposed = Front(), []
    front.member.calls.propose = lambda sink, *_: proposed.append(sink)
    for size in (10_000,) * 5 + (100,):
        request = v2.Request(v2.Action.SET, b"/k", value=bytes(size))
        front.calls.send(request, GUEST, lambda status, *_: front.statuses.append(status))
    assert (len(proposed), front.statuses) == (5, [500])
    proposed.pop(0).reply(v2.REPLY.pack(200, 1, 1))
    while proposed:
        proposed.pop().fail(14, "no leader")
    assert front.pool.ledger.used_bytes == 0


def test_small_writes_that_wait_are_limited(monkeypatch):
    monkeypatch.setattr(shares, "clients", 100_000)
    front, proposed = Front(), []
    front.member.calls.propose = lambda call, *_: proposed.append(call)
    for _ in range(100):
        front.calls.send(v2.Request(v2.Action.SET, b"/k"), GUEST, lambda code, *_: front.statuses.append(code))
    assert (len(proposed), front.statuses) == (47, [500] * 53)


def test_password_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(calls, "MAX_VERIFIED", 2)
    front = Front()
    for user in b"abcca":
        front.get(b"%c:right" % user)
    assert len(front.checks) == 4


def test_watches_are_limited_and_a_disconnect_frees_one(monkeypatch):
    monkeypatch.setattr(watches, "MAX_WATCHES", 2)
    front = Front()
    table = watches.Watches(front.calls, Responder(front.member, pool_on()))

    def watch():
        exchange = Mock(target="/v2/keys/k", ended=False)
        table.open(Request(exchange), v2.Request(v2.Action.WATCH, b"/k"), GUEST, stream=False)
        return exchange

    first, second, rejected = watch(), watch(), watch()
    status, _, body = rejected.respond.call_args.args
    assert status == 500 and b"the limit is 2" in body
    first.on_disconnect()
    third = watch()
    table.on_event(v2.EVENT.pack(2, 0, 2) + b"/k{}")
    assert [one.write.call_count for one in (first, second, third)] == [0, 1, 1]
    assert (table.count, front.member.streams, len(table._paths)) == (0, {}, 0)


def test_request_bytes_awaiting_password_check_are_limited(monkeypatch):
    monkeypatch.setattr(shares, "clients", 4000)
    front, waiting = Front(), []
    front.calls.passwords.verify = lambda _password, _hashed, done, _user: waiting.append(done)

    def send():
        request = v2.Request(v2.Action.GET, value=bytes(600))
        front.calls.send(request, calls.Credentials(v2.PASSWORD), lambda status, *_: front.statuses.append(status))

    for _ in range(3):
        send()
    waiting.pop()(False)
    send()
    assert (front.statuses, len(waiting)) == ([500, 401], 2)
