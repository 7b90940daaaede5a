"""The Operator calls with which a continuous backup reports, and an operator ends the cluster's expectation of one."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvorum.base.protocol import methods
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.base.wire.peer import SHORT_LIFETIME_S
from kvorum.node.front.member import Caller, Member, UnaryHandler, authorize_unary, with_admission
from kvorum.node.front.services.kv import parsing
from kvorum.node.links.requests import LINEARIZABLE, Op
from kvorum.pb.internal_pb2 import Publish
from kvorum.pb.operator_pb2 import ForgetBackupRequest, ReportBackupRequest, ReportBackupResponse

_EXPECT: Final = Publish(expects_backup=True).SerializeToString()
_FORGET: Final = Publish(expects_backup=False).SerializeToString()


def unary_handlers(member: Member) -> dict[str, UnaryHandler]:
    calls = member.calls

    def report(call: ServerCall, caller: Caller, _message: bytes, request: ReportBackupRequest) -> None:
        def on_recorded(reply: bytes) -> None:
            if ReportBackupResponse.FromString(reply).begins_expectation:
                calls.propose(CallbackCall(lambda _result: None), Op.PUBLISH, _EXPECT)  # The next report retries it.
            call.reply(reply)

        request.certificate_expires_s = call.peer.expires_s if call.peer.lifetime_s >= SHORT_LIFETIME_S else 0
        calls.read(call.then(on_recorded), Op.REPORT_BACKUP, request.SerializeToString(), LINEARIZABLE, caller.user)

    def forget(call: ServerCall, caller: Caller, _message: bytes, _request: ForgetBackupRequest) -> None:
        authorize_unary(member, caller, Op.IS_ROOT, call, partial(calls.propose, call, Op.PUBLISH, _FORGET))

    return {
        methods.OPERATOR_REPORT_BACKUP: with_admission(member, parsing(ReportBackupRequest, report)),
        methods.OPERATOR_FORGET_BACKUP: with_admission(member, parsing(ForgetBackupRequest, forget)),
    }
