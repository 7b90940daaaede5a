"""The review of open watches after a loss of permission (W24), step by step."""

import pytest

from kvorum import errors
from kvorum.base.protocol import access_losses
from kvorum.base.protocol.access_losses import EVERYTHING, MAX_CHECKS, Loss, LossLog, Suspicion
from kvorum.node.front.watch import access
from kvorum.node.front.watch.stream import REVOKED_REASON
from kvorum.node.links.requests import AuthMethod, Op, pack_user
from kvorum.node.links.watch_checks import decode_checks, name_of
from kvorum.pb.relay_pb2 import WatchVerdict
from tests.node.watch.assembly import World, create_watch, revisions


class Users(World):
    """A member whose tokens are user names. It allows every create at once, and other checks wait for `respond`."""

    def __init__(self):
        super().__init__()
        self.with_users, self.epoch = True, 0
        self.denied, self.checks = set(), []
        member = self.fronts[0].member
        member.calls.auth_enabled, member.calls.read, member.tokens = True, self._read, self

    def cached_user(self, token):
        return pack_user(token, 1, AuthMethod.LOGIN)

    def _read(self, call, op, body, **_options):
        if op == Op.MAY_READ:
            call.reply(self.losses.version.to_bytes(8))
        else:
            self.checks.append((call, list(decode_checks(body))))

    def open(self, name, **options):
        return self.fronts[0].open(metadata={"token": (name,)}, **options)

    def watch(self, name, **fields):
        create_watch(self, client := self.open(name), **fields)
        return client

    def lose(self, *losses, denied=()):
        self.denied.update(denied)
        self.losses.add(losses)

    def respond(self):
        """Responds to all checks, and to those that follow. Returns the names that they were for."""
        self.run()
        names = []
        while self.checks:
            call, checks = self.checks.pop()
            names += (batch := [name_of(check.user) for check in checks])
            call.reply(bytes(WatchVerdict.DENIED if name in self.denied else WatchVerdict.ALLOWED for name in batch))
            self.run()
        return names


@pytest.fixture
def world():
    return Users()


def outcome(client):
    replies = client.take()
    return revisions(replies), [reply.cancel_reason for reply in replies if reply.canceled]


def test_W24_only_suspects_wait_for_their_verdict(world):
    alice, bob, carol = (world.watch(name) for name in ("alice", "bob", "carol"))
    create_watch(world, bob, key=b"other")
    world.lose(Loss(b"alice"), Loss(b"bob*", b"k", b""), denied=[b"alice"])
    revision, other = world.put(), world.put(b"other")
    world.run()
    assert [outcome(client) for client in (alice, bob, carol)] == [([], []), ([other], []), ([revision], [])]
    assert sorted(world.respond()) == [b"alice", b"bob"]
    assert [outcome(client) for client in (alice, bob)] == [([], [REVOKED_REASON]), ([revision], [])]
    assert (alice.status, bob.status) == (None, None)


def test_W24_loss_between_the_check_and_the_creation_cancels_the_watch(world):
    start, client = world.put(), world.open("alice")
    client.create(start_revision=start)
    world.lose(Loss(b"alice"), denied=[b"alice"])
    world.put()
    world.respond()
    assert outcome(client) == ([], [REVOKED_REASON])


def test_W24_watch_that_catches_up_gets_no_history_from_after_the_loss(world):
    client = world.open("alice", mark_bytes=200)
    create_watch(world, client)
    first = world.put(value=bytes(300))
    world.run()
    world.lose(Loss(b"alice"), denied=[b"alice"])
    world.put()
    world.run()
    assert outcome(client) == ([first], [])
    world.respond()
    assert outcome(client) == ([], [REVOKED_REASON])


def test_W24_version_in_a_marker_reveals_a_loss_that_the_front_has_missed(world):
    client = world.open("alice", mark_bytes=200)
    create_watch(world, client)
    first = world.put(value=bytes(300))
    world.run()
    world.lose(Loss(b"alice"), denied=[b"alice"])
    world.feed._access_version = world.losses.version  # as for a feed that was dropped while the stream was full
    world.put()
    assert outcome(client) == ([first], [])
    world.respond()
    assert outcome(client) == ([], [REVOKED_REASON])


def test_W24_verdict_from_before_a_second_loss_releases_no_event(world):
    client = world.watch("alice")
    world.lose(Loss(b"alice"))
    world.run()
    (call, _checks) = world.checks.pop()
    world.lose(Loss(b"alice"), denied=[b"alice"])
    world.put()
    world.run()
    call.reply(bytes([WatchVerdict.ALLOWED]))
    world.respond()
    assert outcome(client) == ([], [REVOKED_REASON])


def test_W24_failed_check_is_retried_and_loses_no_event(world):
    client = world.watch("alice")
    world.lose(EVERYTHING)
    revision = world.put()
    world.run()
    world.checks.pop()[0].fail(*errors.REQUEST_TOO_MANY_REQUESTS)
    world.pass_time(access.RETRY_S)
    assert outcome(client) == ([], [])
    world.respond()
    assert (outcome(client), client.status) == (([revision], []), None)


def test_W24_watch_with_an_event_is_checked_before_a_crowd_of_quiet_ones(world):
    crowd, active = world.open("crowd"), world.watch("active")
    for number in range(3 * MAX_CHECKS):
        crowd.create(b"quiet%d" % number)
    world.run()
    world.lose(EVERYTHING)
    world.put()
    names = world.respond()
    assert len(names) == 3 * MAX_CHECKS + 1 and names.index(b"active") < 2 * MAX_CHECKS
    assert outcome(active)[0] and not world.fronts[0].deliveries.access.is_active


def test_W24_one_large_stream_is_reviewed_in_slices_and_leaks_no_event_meanwhile(world, monkeypatch):
    client, review = world.open("alice"), world.fronts[0].deliveries.access
    for number in range(3 * access.SWEEP_SLICE):
        client.create(b"quiet%d" % number)
    client.create()
    world.run()
    client.take()
    slices = []
    monkeypatch.setattr(review, "_call_soon", slices.append)
    world.lose(Loss(b"alice"), denied=[b"alice"])
    world.run()
    slices.pop()()
    (suspects,) = review._suspects.values()
    assert len(suspects.queued) == access.SWEEP_SLICE
    world.put()
    world.run()
    assert outcome(client) == ([], [])
    while slices:
        slices.pop()()
        world.respond()
    assert outcome(client) == ([], [REVOKED_REASON] * (3 * access.SWEEP_SLICE + 1))


def test_log_reports_everything_for_losses_that_it_does_not_have(monkeypatch):
    monkeypatch.setattr(access_losses, "MAX_LOSSES", 2)
    log, (a, b, c) = LossLog(), (Loss(name) for name in (b"a", b"b", b"c"))
    log.add([a, b, c])
    assert [log.since(version) for version in range(4)] == [[EVERYTHING], [b, c], [c], []]
    log.advance(7, [a])
    assert [log.since(version) for version in (3, 6, 7)] == [[EVERYTHING], [a], []]


@pytest.mark.parametrize(
    ("loss", "name", "is_concerned"),
    [
        (Loss(b"alice"), b"alice", True),
        (Loss(b"alice"), b"alice2", False),
        (Loss(b"alice"), None, True),
        (Loss(b"agent-*"), b"agent-1", True),
        (Loss(b"agent-*"), b"alice", False),
        (Loss(b"*", b"a/x", b""), b"alice", True),
        (Loss(b"*", b"a0", b"\0"), b"alice", False),
    ],
)
def test_suspicion_selects_by_name_and_range(loss, name, is_concerned):
    concerns = Suspicion([loss]).for_range(b"a/", b"a0")
    assert (concerns is not None and concerns(name)) == is_concerned
