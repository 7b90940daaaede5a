"""User and role management, and transparent login."""

import time

import pytest

from kvorum import Client, LoginFailed, PermissionDenied, Refused
from kvorum.client.values import Permission
from loadtest.harness.launcher import Kind
from tests.servers import start
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module", params=list(Kind), ids=lambda kind: kind.value)
def auth_server(request):
    """A server with authentication enabled, whose tokens expire two seconds after their last use."""
    with start(request.param, {"auth-token-ttl": "2"}) as server:
        with Client(server.address, timeout=DEADLINE_S) as db:
            assert not db.auth_enabled()
            with pytest.raises(Refused):
                db.enable_auth()
            db.add_user("root", "top")
            db.add_role("root")
            db.grant_role("root", "root")
            db.add_user("app", "secret")
            db.add_role("apps")
            db.allow("apps", "readwrite", prefix="app/")
            db.grant_role("app", "apps")
            db.enable_auth()
        yield server


@pytest.fixture
def root(auth_server):
    with Client(auth_server.address, user="root", password="top", timeout=DEADLINE_S) as db:
        yield db


def test_client_adds_lists_and_removes_users_roles_and_permissions(root):
    assert root.auth_enabled()
    assert set(root.users()) == {"root", "app"}
    assert root.roles_of("app") == ("apps",)
    assert set(root.roles()) == {"root", "apps"}
    assert root.permissions("apps") == (Permission("readwrite", b"app/", b"app0"),)
    root.allow("apps", "read", "shared")
    assert Permission("read", b"shared", b"") in root.permissions("apps")
    root.forbid("apps", "shared")
    root.add_user("late")
    root.grant_role("late", "apps")
    root.revoke_role("late", "apps")
    root.delete_user("late")
    root.add_role("none")
    root.delete_role("none")
    assert len(root.permissions("apps")) == 1


def test_missing_permission_and_wrong_password_raise_typed_errors(auth_server):
    with Client(auth_server.address, user="app", password="secret", timeout=DEADLINE_S) as db:
        db.put("app/a", "x")
        with pytest.raises(PermissionDenied):
            db.put("other", "x")
        with pytest.raises(PermissionDenied), db.watch("other") as changes:
            next(changes)
    with Client(auth_server.address, user="app", password="wrong") as db, pytest.raises(LoginFailed):
        db.get("app/a")


def test_client_logs_in_again_when_its_token_is_invalidated(auth_server, root):
    with Client(auth_server.address, user="app", password="secret", timeout=DEADLINE_S) as db:
        with db.watch("app/a") as changes, db.lease(6) as lease:
            db.put("app/a", "1")
            assert next(changes).events[0].text == "1"
            first = db._inner._core.token
            time.sleep(2.5)  # the server expires tokens by its own clock
            for number in range(2, 4):
                wait_for(lambda: db.lease_info(lease).ttl)
                root.change_password("app", "secret")
                db.put("app/a", str(number))
                assert next(changes).events[0].text == str(number)
            ends_at = lease._inner.ends_at
            wait_for(lambda: lease._inner.ends_at > ends_at)  # the next renewal
            assert lease.alive
        assert db._inner._core.token != first
        root.change_password("app", "secret")
        with db.watch("app/a") as changes:  # the first call with a stale token
            db.put("app/a", "4")
            assert next(changes).events[0].text == "4"
