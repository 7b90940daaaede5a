"""The console's list of named keyspaces, one page of the catalog per request."""

from __future__ import annotations

import orjson

from kvorum.console.files import NO_STORE, SECURITY_HEADERS
from kvorum.errors import Status
from kvorum.json_api.call import respond_with_error
from kvorum.node.front.auth.tokens import CallbackSink
from kvorum.node.front.member import ANONYMOUS, BEARER, Caller, Member, resolve_user
from kvorum.node.links.requests import Op
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, Description, ListRequest
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.wire.exchange import JSON, Request


def serve_keyspaces(member: Member, request: Request) -> None:
    """Serves the page after the hexadecimal ID `after`. Apply requires the root role."""
    try:
        body = ListRequest(after_id=int(request.query.get("after", ["0"])[0], 16), usage=True).SerializeToString()
    except ValueError:
        request.text(400, "after must be a keyspace ID\n")
        return

    def respond(reply: bytes | Status) -> None:
        if isinstance(reply, Status):
            respond_with_error(request, *reply)
            return
        catalog = Catalog.FromString(reply)
        page = {
            "at": member.calls.now(),
            "more": catalog.more,
            "keyspaces": list(map(_keyspace_json, catalog.keyspaces)),
        }
        request.respond(200, (JSON, NO_STORE, *SECURITY_HEADERS), orjson.dumps(page))

    token = request.header(b"authorization")
    caller = Caller(token=token.removeprefix(BEARER)) if token else ANONYMOUS
    resolve_user(
        member, caller, lambda user: member.calls.read(CallbackSink(respond), 0, Op.KEYSPACE_LIST, body, user=user)
    )


def _keyspace_json(keyspace: Description) -> dict[str, object]:
    entry = keyspace.entry
    return {
        "id": f"{entry.id:x}",
        "name": entry.name,
        "state": CatalogEntry.State.Name(entry.state).lower(),
        "epoch": entry.epoch,
        "revision": keyspace.header.revision,
        "alarms": sorted(
            {AlarmType.Name(alarm.alarm) for alarm in keyspace.alarms if alarm.alarm in AlarmType.values()}
        ),
        **{name: getattr(keyspace, name) for name in ("keys", "used_bytes", "quota_bytes", "writes", "reads")},
    }
