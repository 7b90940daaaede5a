"""A password change for a user who was added without a password sets none, and fails on every route."""

import pytest

from kvorum import AuthError, Client
from tests.auth import enable_auth
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_etcd, start_in_process, start_in_process_proxy

pytestmark = [pytest.mark.live, pytest.mark.slow]


def check_passwd(server, db, flags=""):
    db.add_user("agent")
    db.add_user("person", "old")
    status, output, errors = ctl(server, f"user passwd agent --interactive=false {flags}", lambda: "new")
    assert (status, output) == (1, "") and "was added with --no-password" in errors
    assert ctl(server, f"user passwd person --interactive=false {flags}", lambda: "new") == (
        0,
        "Password updated\n",
        "",
    )


@pytest.mark.parametrize("route", ["member", "keyspace", "proxy"])
def test_command_and_client_fail_without_authentication(route):
    with start_in_process() as member, start_in_process_proxy([member.address]) as proxy:
        create_keyspace(member, "shop")
        server = proxy if route == "proxy" else member
        with Client(server.address, keyspace="shop" if route == "keyspace" else None) as db:
            check_passwd(server, db, "--keyspace=shop" if route == "keyspace" else "")
            with pytest.raises(AuthError, match="added without a password"):
                db.change_password("agent", "new")
            db.change_password("person", "newer")


def test_command_fails_at_etcd_with_authentication():
    with start_etcd() as etcd:
        with Client(etcd.address) as db:
            enable_auth(db, "secret")
        with Client(etcd.address, user="root", password="secret") as db:
            check_passwd(etcd, db, "--user=root:secret")
