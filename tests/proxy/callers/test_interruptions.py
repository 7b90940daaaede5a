"""A proxy that has lost its connection to a member: which writes it holds, and when it dials again."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from kvorum import errors
from kvorum.base.cli.commands import flags_of
from kvorum.base.cli.flags import parse
from kvorum.base.protocol.methods import DELETE_RANGE, PUT
from kvorum.base.protocol.released_names import ReleasedList
from kvorum.base.telemetry.log import MUTED
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.stall import TICK_S
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.peer import Peer
from kvorum.pb.rpc_pb2 import DeleteRangeRequest
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.keyspaces.service import KeyspaceService
from kvorum.proxy.operator.login import Operator
from kvorum.proxy.server import command
from kvorum.proxy.settings.namespaces_file import ClusterEntry
from kvorum.proxy.tenants.tenants import Tenants
from tests.fakes import pool_on
from tests.proxy.fake_member import UnaryResult, skip, with_members
from tests.waiting import poll_until


def service_with_outdated_revocations(upstream):
    config = command.read_config(parse(flags_of((command.ROOT, command.START)), []))
    tenants, pools = Tenants(upstream.now), Mock(memory=pool_on())
    service = KeyspaceService(
        config, 0, None, Operator(upstream, "", MUTED), None, Callers(), tenants, pools, Mock(), MUTED, None
    )
    service.dispatcher.has_keyspace_tenants = service.connections.home.holds_calls = True
    service.connections.home.read_after = upstream.interruptions - 1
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
            service.dispatcher.unary(PUT)(call, head, b"")
            assert [failure.args for failure in call.fail.call_args_list] == ([] if is_held else [errors.NO_LEADER])
            assert PUT not in member.calls

    run()


@pytest.mark.parametrize("disconnects", [False, True], ids=["connected", "disconnected"])
@pytest.mark.parametrize("revoked, is_sent", [(b"own", False), (b"other", True)])
def test_held_release_is_sent_only_if_its_certificate_is_not_revoked(disconnects, revoked, is_sent):
    @with_members(2)
    async def run(upstream, _member, front):
        """The second fake member stands in for the proxy's listener."""
        service, server = service_with_outdated_revocations(upstream), front._server
        server.denial_of, service._callers.check_clients = service._callers.denial_of, server.check_clients
        send = service.routes.default.unary[DELETE_RANGE] = Mock()
        held = service.routes.keyspaces[""].held

        def dispatch(call, _path, message):
            call.peer.certificate = b"own"
            head = Mock(path=DELETE_RANGE, authority="proxy", metadata={}, timeout_s=None)
            service.dispatcher.unary(DELETE_RANGE)(call, head, message)

        front.on_call, channel = dispatch, Channel(front.address)
        channel.call(PUT, DeleteRangeRequest(key=b"k").SerializeToString(), UnaryResult())
        await poll_until(lambda: held.size_bytes)
        if disconnects:
            await channel.close()
            await poll_until(lambda: not any(client.peer.certificate for client in server.clients))

        service.connections.home.revoked, service.connections.home.read_after = (
            frozenset({revoked}),
            upstream.interruptions,
        )
        service._on_revoked()
        held.release()
        assert (send.called, held.size_bytes) == (is_sent, 0)
        await channel.close()
        service.probers[0].close()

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
    service.connections._surveys[(), None] = Mock(groups={}), Mock()
    service.connections._new_cluster = lambda entry: Mock(entry=entry, copies={}, released=ReleasedList())
    service.connections._entries = {"old": ClusterEntry("old", ())}
    service.connections._connect()
    service.connections.clusters["old"].revoked = frozenset({b"digest"})
    service.connections._entries = {"new": ClusterEntry("new", ())}
    service.connections._connect()
    assert service._callers.revoked == {b"digest"}
    service.probers[0].close()
