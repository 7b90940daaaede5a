"""Batches of renewals with real credentials: each has the result of a single renewal, and clients stay listed."""

import pytest

from kvorum import errors
from kvorum.base.protocol import keyspaces, methods
from kvorum.base.protocol.relayed_renewals import FORWARDED_NAME, PER_RENEWAL_TOKEN
from kvorum.pb import operator_pb2
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.relay_pb2 import RelayedRenewalRequest, RelayedRenewalResponse
from tests.calls import Stream
from tests.identities.site import Site, grpc_call, grpc_channel
from tests.renewals import count_batched, renew_all
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

TTL_S = 600
DENIED, INVALID, EMPTY = errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN, errors.USER_EMPTY


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("renewals")) as site:
        site.start_cluster()
        site.ctl("keyspace create shop")
        for options in ("", "--keyspace=shop"):
            site.add_agents(options)
            for line in ("user add ann:secret", "user grant-role ann agent"):
                site.ctl(f"{options} {line}")
        for line in ("user add root:secret", "auth enable"):
            site.ctl(f"--keyspace=shop {line}")
        site.proxy = site.start_proxy()
        yield site


def credentials(site, keyspace, name):
    directory = f"{keyspace}-{name}"
    if not (site.directory / directory).exists():
        site.issue(name, f"--tenant {keyspace}" if keyspace else "", directory)
    return site.tls(name, directory)


def grant(site, keyspace, name, count=1):
    """Leases that each have a key of this user."""
    client = site.client(site.proxy, credentials(site, keyspace, name))
    leases = [client.grant_lease(TTL_S) for _ in range(count)]
    for lease in leases:
        client.put(f"/agents/{name}/{lease}", "", lease=lease)
    return leases


def log_in(site, keyspace):
    with grpc_channel(site.proxy.address, credentials(site, keyspace, "ann")) as channel:
        _, reply = grpc_call(channel, methods.AUTHENTICATE, rpc.AuthenticateRequest(name="ann", password="secret"))
    return rpc.AuthenticateResponse.FromString(reply).token


def path_prefix(site, keyspace):
    if not keyspace:
        return ""
    with grpc_channel(site.members[0].address, site.tls("root")) as channel:
        _, catalog = grpc_call(channel, methods.OPERATOR_LIST, operator_pb2.ListRequest(names=[keyspace]))
    entry = operator_pb2.Catalog.FromString(catalog).keyspaces[0].entry
    return keyspaces.path_prefix(entry.id, entry.epoch)


def relay(channel, prefix, requests):
    """Returns the TTL or error of each renewal in the order of their numbers, and the numbers of the batched ones."""
    method = channel.stream_stream(
        prefix + methods.KEEP_ALIVE, RelayedRenewalRequest.SerializeToString, RelayedRenewalResponse.FromString
    )
    with Stream(method, [("token", PER_RENEWAL_TOKEN)]) as stream:
        for request in requests:
            stream.send(request)
        stream.half_close()
        assert stream.wait_closed().code == 0
    batched, singles = {}, {}
    for reply in stream.replies:
        batched.update(zip(reply.batch_numbers, reply.batch_ttls, strict=True))
        if reply.number:
            singles[reply.number] = (reply.error_code, reply.error_message) if reply.error_code else reply.TTL
    return [result for _, result in sorted([*batched.items(), *singles.items()])], set(batched)


@pytest.mark.parametrize(("keyspace", "is_proxy"), [("", True), ("shop", True), ("", False)])
def test_batch_has_the_results_of_single_renewals(site, keyspace, is_proxy):
    other_keyspace = "" if keyspace else "shop"
    (of_agent,), (of_ann,) = grant(site, keyspace, "agent-1"), grant(site, keyspace, "ann")
    (elsewhere,) = grant(site, other_keyspace, "agent-1")
    token = log_in(site, keyspace)
    by_name = [  # lease, name, result
        (of_agent, "agent-1", TTL_S),
        (of_agent, "agent-2", DENIED),
        (of_ann, "agent-1", DENIED),
        (of_agent, "root", TTL_S if keyspace else DENIED),
        (elsewhere, "agent-1", 0),
        (of_agent, "", EMPTY),
    ]
    rows = [(lease, FORWARDED_NAME + name, result if is_proxy else INVALID) for lease, name, result in by_name]
    rows += [(of_ann, token, TTL_S), (of_agent, token, DENIED), (0, token, 0), (of_ann, "forged.1", INVALID)]
    rows.append((of_ann, log_in(site, other_keyspace), INVALID))
    singles = [RelayedRenewalRequest(ID=row[0], token=row[1].encode(), number=n) for n, row in enumerate(rows, 1)]
    batch = RelayedRenewalRequest(
        number=1, batch_ids=[one.ID for one in singles], batch_tokens=[one.token for one in singles]
    )
    expected = [result for _, _, result in rows]
    prefix = path_prefix(site, keyspace)
    with grpc_channel(site.members[0].address, site.tls("proxy0" if is_proxy else "root")) as channel:
        results, batched = relay(channel, prefix, [batch])
        assert results == relay(channel, prefix, singles)[0] == expected
    assert batched and all(expected[number - 1] == TTL_S for number in batched)


def listed(site, lease, keyspace=""):
    options = f"--keyspace={keyspace}" if keyspace else ""
    clients = site.json(f"client list --lease={lease:x} {options}")["clients"]
    return [(client["user"], client["leases"]) for client in clients]


@pytest.mark.parametrize("keyspace", ["", "shop"])
def test_proxy_batches_an_agents_renewals_and_lists_it_as_their_holder(site, keyspace):
    leases = grant(site, keyspace, "agent-3", 30)
    before = count_batched(site.members, site.tls("root"))
    with grpc_channel(site.proxy.address, credentials(site, keyspace, "agent-3")) as channel:

        def renews_in_batches():
            assert min(renew_all(channel, leases)) > TTL_S / 2
            return count_batched(site.members, site.tls("root")) > before

        wait_for(renews_in_batches)
        assert listed(site, leases[15], keyspace) == [("agent-3", 30)]


def test_member_lists_the_connection_that_renews_in_batches_as_the_holder(site):
    leases = grant(site, "", "agent-4", 12)
    with grpc_channel(site.members[0].address, credentials(site, "", "agent-4")) as channel:
        batch = RelayedRenewalRequest(number=1, batch_ids=leases)
        assert grpc_call(channel, methods.KEEP_ALIVE, batch, is_stream=True)[0].code == 0
        assert listed(site, leases[0]) == [("agent-4", 12)]
