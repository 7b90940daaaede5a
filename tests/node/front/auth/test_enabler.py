"""--enable-auth."""

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from kvorum import Client, EtcdError, errors
from kvorum.node.flags import Start, parse
from kvorum.node.front.auth.enabler import AuthEnabler
from kvorum.node.links.requests import Op
from kvorum.pb.operator_pb2 import Description, Origin, RestoreRecord
from tests.kvorum.utl.commands import save
from tests.node.join.machines import machines, restore
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S, wait_for


class Front:
    def __init__(self, rejection=None, restore=None):
        self.description = Description(origin=Origin(restore=restore))
        self.auth_enabled, self.rejection, self.pending, self.listen = False, rejection, [], Mock()
        self.enabler = AuthEnabler(self, Mock(), self.listen)
        self.enabler.advance()

    def read(self, call, *_request):
        call.reply(self.description.SerializeToString())

    def propose(self, call, op, _body, _user):
        self.pending.append((call, op))

    def respond(self, error=None):
        self.enabler.advance()
        ((sink, op),), self.pending = self.pending, []
        if error:
            sink.fail(*error)
        else:
            sink.reply(b"")
        return op


def test_front_retries_lost_proposals_and_listens_only_with_authentication():
    front = Front()
    assert [front.respond(), front.respond(errors.NO_LEADER)] == [Op.USER_ADD, Op.ROLE_ADD]
    ops = [front.respond(error) for error in (errors.USER_ALREADY_EXIST, errors.ROLE_ALREADY_EXIST, None, None)]
    assert ops == [Op.USER_ADD, Op.ROLE_ADD, Op.USER_GRANT_ROLE, Op.AUTH_ENABLE]
    assert not front.listen.called
    for is_enabled in (True, False):  # an operator may disable it until the next start
        front.auth_enabled = is_enabled
        front.enabler.advance()
    assert (front.listen.call_count, front.pending) == (1, [])


@pytest.mark.parametrize("rejection", [errors.IS_RETIRED, errors.IS_REPLICA])
def test_inactive_keyspace_admits_the_operator_and_gets_authentication_after_its_promotion(rejection):
    front = Front(rejection)
    assert (front.listen.call_count, front.pending) == (1, [])
    front.rejection = None
    assert front.respond() == Op.USER_ADD


@pytest.mark.parametrize("rejection", [None, errors.IS_REPLICA])
def test_cluster_restored_without_authentication_keeps_it_disabled(rejection):
    front = Front(rejection, RestoreRecord(lacked_auth=True))
    front.rejection = None
    front.enabler.advance()
    assert (front.listen.call_count, front.pending) == (1, [])


@pytest.mark.parametrize("flags", [[], ["--client-cert-auth"]])
def test_flag_is_rejected_if_root_could_not_log_in(flags):
    result = parse(["kvorum", "--enable-auth", *flags], {}, read_file=Mock())
    assert not isinstance(result, Start) and "--enable-auth requires" in str(result)


@pytest.mark.slow
@pytest.mark.live
def test_new_cluster_denies_the_first_request_of_a_client_without_permissions(tmp_path):
    with machines(tmp_path, flags={"enable-auth": "true"}) as cluster, ThreadPoolExecutor() as pool:
        tls = cluster.issue("app")

        def is_denied(member):
            with Client([member.endpoint], tls=tls, timeout=2) as client, pytest.raises(EtcdError) as raised:
                client.put("key", "value")
            return "permission denied" in str(raised.value)

        attempts = [pool.submit(wait_for, lambda member=member: is_denied(member)) for member in cluster.members]
        cluster.create()
        for attempt in attempts:
            attempt.result()
        assert cluster.client.auth_enabled() and cluster.client.count(prefix="key") == 0


@pytest.mark.live
@pytest.mark.full
@pytest.mark.parametrize("scope", ["", "--all-keyspaces"])
def test_cutover_that_would_enable_authentication_is_rejected_before_the_freeze(tmp_path, scope):
    with start_kvorum() as source, source.client() as db, machines(tmp_path, 1, {"enable-auth": "true"}) as standby:
        (member,) = standby.members
        db.put("k", "v")
        restore(member, save(source.address, tmp_path / "seed.db"), "--replica")
        member.launch()
        cutover = f"replica cutover --source=http://{source.address} --freeze-timeout=30s {scope}"
        for flags in ("--dry-run", ""):
            assert f"--enable-auth of {member.name} would enable it" in standby.ctl(f"{cutover} {flags}", status=1)
        assert "locks out clients" in standby.ctl(f"replica promote --force {scope}", status=1)
        db.put("k", "still active")
        member.stop()
        member.flags["enable-auth"] = "false"
        member.launch()
        standby.ctl(cutover)
        with Client(member.endpoint, tls=standby.issue("app"), timeout=DEADLINE_S) as app:
            assert app.get("k").value == b"still active"
