"""A proxy that has lost its connection to a member: which writes it holds, and when it dials again."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.cli.commands import flags_of
from kvorum.base.cli.flags import parse
from kvorum.base.protocol.methods import PUT
from kvorum.base.telemetry.log import MUTED
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.stall import TICK_S
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.server import GrpcProtocol
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.keyspaces.service import KeyspaceService
from kvorum.proxy.operator.login import Operator
from kvorum.proxy.server import command
from kvorum.proxy.settings.namespaces_file import ClusterEntry
from kvorum.proxy.tenants.tenants import Tenants
from tests.fakes import pool_on
from tests.proxy.fake_member import skip, with_members


def service_with_outdated_revocations(upstream):
    config = command.read_config(parse(flags_of((command.ROOT, command.START)), []))
    tenants, pools = Tenants(upstream.now), Mock(memory=pool_on())
    service = KeyspaceService(
        config, 0, None, Operator(upstream, "", MUTED), None, Callers(), tenants, pools, Mock(), MUTED, None
    )
    service.is_used = service._home.holds_calls = True
    service._home.read_after = upstream.interruptions - 1
    return service


@pytest.mark.parametrize(
    "rejection, is_held",
    [(errors.IS_REPLICA, True), (errors.IS_RETIRED, True), (errors.NO_LEADER, False)],
    ids=["replica", "retired", "no leader"],
)
def test_require_leader_write_is_held_at_a_standby_and_fails_without_a_leader(rejection, is_held):
    @with_members(1)
    async def run(upstream, member):
        member.on_call = lambda call, *_: call.fail(*rejection)
        service = service_with_outdated_revocations(upstream)
        with contextlib.closing(service.probers[0]) as prober:
            while prober.is_ready or not member.calls:
                await skip(TICK_S)
            call = Mock(peer=Peer("", "agent", b"certificate"))
            head = Mock(path=PUT, authority="proxy", metadata={"hasleader": ("true",)}, timeout_s=None)
            service.unary(PUT)(call, head, b"")
            assert [failure.args for failure in call.fail.call_args_list] == ([] if is_held else [errors.NO_LEADER])
            assert PUT not in member.calls

    run()


def test_new_connection_that_awaits_its_rejection_does_not_reset_the_backoff(monkeypatch):
    """The rejection of a distant member arrives after the prober's next tick."""

    def reject_late(protocol, status):
        protocol.connection.peer.session.denial = status
        asyncio.get_running_loop().call_later(1.5 * TICK_S, protocol.connection.reject, status.message)

    monkeypatch.setattr(GrpcProtocol, "deny", reject_late)
    monkeypatch.setattr(ServerConnection, "_last_served_id", lambda _connection: 0)  # as if it had been sent at once

    @with_members(1)
    async def run(upstream, member):
        member._server.denial_of = lambda _peer: errors.CERTIFICATE_REVOKED
        channel = upstream.channel(upstream.endpoints.current)
        with contextlib.closing(HealthProber(upstream)):
            for _ in range(300):
                await skip(0.1)
                if channel.rejections >= 3:
                    break
            assert channel.rejections >= 3

    run()


@with_members(1)
async def test_renamed_cluster_keeps_its_revocations_until_its_first_poll(upstream, _member):
    service = service_with_outdated_revocations(upstream)
    service._surveys[(), None] = Mock(groups={}), Mock()
    service._new_cluster = lambda entry: Mock(entry=entry, copies={})
    service._entries = {"old": ClusterEntry("old", ())}
    service._connect()
    service._clusters["old"].revoked = frozenset({b"digest"})
    service._entries = {"new": ClusterEntry("new", ())}
    service._connect()
    assert service._callers.revoked == {b"digest"}
    service.probers[0].close()
