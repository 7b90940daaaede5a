"""A reload must not give an open connection's caller other keys."""

from types import SimpleNamespace

import pytest

from kvorum.errors import ApiError, Code
from kvorum.proxy.callers.resolver import OTHER_PREFIX, SPARE_ASSIGNMENTS
from kvorum.proxy.tenants.tenants import NO_TENANT, RELEASED
from tests.proxy.keyspaces.assembly import Client, Proxy

REST = "{name: rest, namespace: rest/, default: true}"


def tenant(identity, prefix="a/"):
    return f"{{name: a, namespace: {prefix}, {identity}}}"


def call(client, user=None, token="t"):
    """The prefix or the error. The empty user stands for one that the file does not list."""
    if user is not None:
        client.callers._tokens.remember(token, user)
    head = SimpleNamespace(path="", metadata={} if user is None else {"token": [token]}, authority="proxy:1")
    try:
        return client.callers.resolve(client.peer, head).prefix
    except ApiError as error:
        return error.status


@pytest.mark.parametrize(
    ("identity", "user"),
    [
        ("users: [alice]", "alice"),
        ("users: [cn]", None),
        *(
            (one, user)
            for one in ("common_names: [cn]", "authorities: [proxy]", "default: true")
            for user in (None, "")
        ),
    ],
)
def test_new_prefix_denies_open_connections_but_new_limits_do_not(identity, user):
    proxy = Proxy(has_credentials=True)
    proxy.load(tenant(identity))
    client = Client(proxy)
    assert call(client, user) == b"a/"
    proxy.load(tenant(f"{identity}, limits: {{watches: 5}}"), "{name: b, namespace: b/, users: [bob]}")
    assert call(client, user) == b"a/"
    proxy.load(tenant(identity, "new/"))
    assert client.peer.session.denial == call(client, user) == OTHER_PREFIX
    assert call(Client(proxy), user) == b"new/"


@pytest.mark.parametrize("after", ["namespace: new/", "keyspace: new"])
@pytest.mark.parametrize("before", ["namespace: old/", "keyspace: old"])
def test_streams_of_a_moved_tenant_get_an_error_that_clients_do_not_retry(before, after):
    proxy = Proxy()
    proxy.load(f"{{name: a, {before}, default: true}}")
    closed = proxy.open()
    proxy.load(f"{{name: a, {after}, default: true}}")
    assert [status.code for status in closed] == [Code.PERMISSION_DENIED]


@pytest.mark.parametrize("is_shared", [False, True])
def test_removed_user_does_not_reach_the_default_tenant_and_other_users_keep_the_connection(is_shared):
    proxy = Proxy()
    proxy.load(tenant("users: [alice, bob]"), REST)
    alice = Client(proxy)
    bob = alice if is_shared else Client(proxy)
    assert call(alice, "alice") == call(bob, "bob", "b") == b"a/"
    proxy.load(tenant("users: [bob]"), REST)
    assert call(alice, "alice") == call(alice, "alice", "another login") == (RELEASED if is_shared else NO_TENANT)
    assert call(Client(proxy), "alice") == RELEASED
    assert call(bob, "bob", "b") == b"a/"


def test_token_whose_user_becomes_listed_does_not_switch_to_that_tenant():
    proxy = Proxy()
    proxy.load(REST)
    client = Client(proxy)
    assert call(client, "") == b"rest/"
    proxy.load(tenant("users: [alice]"), REST)
    assert [call(client, "alice") for _ in range(2)] == [OTHER_PREFIX] * 2


def test_connection_with_many_tokens_is_served_with_a_bounded_record():
    proxy = Proxy()
    proxy.load(REST)
    client = Client(proxy)
    assert {call(client, "", str(number)) for number in range(3 * SPARE_ASSIGNMENTS)} == {b"rest/"}
    assert len(client.peer.session.assignments["proxy:1"].prefixes) == SPARE_ASSIGNMENTS
