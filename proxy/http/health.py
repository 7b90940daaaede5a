"""Health checks of the proxy and its upstream cluster (PX23)."""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import WATCH
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.base.upstream.replies import unmarshal_error_status
from kvorum.base.wire.grpc.calls import RpcError
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse

GET_TIMEOUT_S: Final = 1.0
WATCH_TIMEOUT_S: Final = 3.0

_PROBE: Final = RangeRequest.FromString(LINEARIZABLE_PROBE)
_CREATE: Final = WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString()
_HEALTHY_ERRORS: Final = (errors.PERMISSION_DENIED.message, errors.USER_EMPTY.message)
"""Authentication errors count as healthy, because the checks send no token."""


async def check(core: Core, *, with_watch: bool) -> str | None:
    """Returns None if the cluster is healthy, and otherwise the reason."""
    try:
        await core.call(api.RANGE, _PROBE, timeout=GET_TIMEOUT_S)
    except EtcdError as error:
        if error.message not in _HEALTHY_ERRORS:
            return f"GET ERROR:{'context deadline exceeded' if error.code == Code.DEADLINE_EXCEEDED else error.message}"
    reason = await _try_watch(core) if with_watch else ""
    return f"WATCH ERROR:{reason}" if reason and not reason.endswith(_HEALTHY_ERRORS) else None


async def _try_watch(core: Core) -> str:
    """Creates a watch and cancels it. Returns the error, if any."""
    call = await core.stream(WATCH, timeout_s=WATCH_TIMEOUT_S)
    try:
        await call.send(_CREATE)
        while (message := await call.read()) is not None:
            if (reply := WatchResponse.FromString(message)).created:
                return reply.cancel_reason
        return Code.OK.name
    except RpcError as error:
        return error.text or Code(error.code).name
    except DecodeError as error:
        return unmarshal_error_status(error).message
    finally:
        call.cancel()
