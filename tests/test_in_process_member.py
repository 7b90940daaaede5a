"""The in-process member starts no process, and hides no error of a core."""

import pytest

from kvorum.node.watch.process import Watch
from loadtest.harness.launcher import Kind
from tests.servers import SUBJECT, start_in_process
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.skipif(SUBJECT is Kind.ETCD, reason="etcd cannot run in this process")


def test_member_serves_writes_watches_and_logins_without_a_process(in_process_member):
    db = in_process_member.client(timeout=DEADLINE_S)
    with db.watch("key") as watch:
        db.put("key", "value")
        assert next(iter(watch)).events[0].item.value == b"value"
    db.add_user("root", "secret")
    db.grant_role("root", "root")
    db.enable_auth()
    assert in_process_member.client(user="root", password="secret", timeout=DEADLINE_S).get("key").value == b"value"


@pytest.mark.slow
def test_exception_of_a_core_is_logged_and_fails_the_test(monkeypatch):
    with pytest.raises(ZeroDivisionError), start_in_process() as member:
        monkeypatch.setattr(Watch, "run_once", lambda *_: 1 / 0)
        wait_for(lambda: member.log_records("ZeroDivisionError"))
