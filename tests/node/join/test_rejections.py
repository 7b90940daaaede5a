"""Each kind of client gets the error after which it repeats a call at another member."""

import pytest

from kvorum.base.protocol import methods
from kvorum.base.wire.grpc.head import Head
from kvorum.errors import MEMBER_WAITING, NOT_SUPPORTED_FOR_LEARNER, Code
from kvorum.node.join.rejections import CATCHING_UP, joining_status, waiting_status
from kvorum.server.json_api.call import JsonHead

GO = "kube-apiserver grpc-go/1.60.0"
GO_RETRIES = (Code.UNAVAILABLE, "there is no connection available")
WITH_REASON = (Code.UNAVAILABLE, MEMBER_WAITING + CATCHING_UP)


def grpc_head(path, user_agent):
    head = Head()
    head.path = path
    head.user_agent = user_agent
    return head


@pytest.mark.parametrize(
    ("head", "waiting", "joining"),
    [
        (grpc_head(methods.PUT, GO), GO_RETRIES, GO_RETRIES),
        (grpc_head(methods.AUTHENTICATE, GO), GO_RETRIES, GO_RETRIES),
        (grpc_head(methods.LOCK, GO), GO_RETRIES, GO_RETRIES),
        (grpc_head(methods.RANGE, GO), WITH_REASON, WITH_REASON),
        (grpc_head(methods.STATUS, GO), WITH_REASON, WITH_REASON),
        (grpc_head(methods.PUT, "kvorum"), WITH_REASON, NOT_SUPPORTED_FOR_LEARNER),
        (JsonHead(methods.PUT, {}, None, ""), WITH_REASON, WITH_REASON),
    ],
)
def test_status_depends_on_the_client(head, waiting, joining):
    assert waiting_status(head, CATCHING_UP) == waiting
    assert joining_status(head) == joining
