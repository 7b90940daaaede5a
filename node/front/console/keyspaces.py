"""The console's list of named keyspaces, one page of the catalog per request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import zip_longest

import orjson

from kvorum.base.protocol.methods import OPERATOR_LIST
from kvorum.base.tenancy.tenant_settings import has_rate_limit
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.exchange import JSON, Request
from kvorum.errors import Status
from kvorum.node.front.http.interfaces import MemberView, States
from kvorum.node.front.member import Member, http_caller, resolve_user
from kvorum.node.links.requests import Op
from kvorum.pb.operator_pb2 import Catalog, ListRequest, ShareRequest, ShareResponse
from kvorum.server.console.files import NO_STORE, SECURITY_HEADERS
from kvorum.server.console.keyspace_load import add_load
from kvorum.server.console.keyspaces import keyspace_json
from kvorum.server.json_api.call import respond_with_error

QueryOthers = Callable[[str, ListRequest, type[Catalog], str, Callable[[dict[str, Catalog | str]], None]], None]
"""`ConsoleService.query_others`, for the catalog."""


def serve_keyspaces(member: Member, view: MemberView, query_others: QueryOthers, request: Request) -> None:
    """Serves the page after the hexadecimal ID `after`. Apply requires the root role."""
    try:
        listing = ListRequest(after_id=int(request.query.get("after", ["0"])[0], 16), usage=True)
    except ValueError:
        request.text(400, "after must be a keyspace ID\n")
        return

    def on_catalog(user: bytes, reply: bytes) -> None:
        catalog = Catalog.FromString(reply)
        rows = {keyspace.entry.id: keyspace_json(keyspace) for keyspace in catalog.keyspaces}
        page = {"at": member.calls.now(), "more": catalog.more, "keyspaces": list(rows.values())}
        page["member"] = f"{member.member_id:x}"
        limited = [keyspace.entry.id for keyspace in catalog.keyspaces if has_rate_limit(keyspace.entry.settings)]

        def on_rate_limited(shares: bytes | Status = b"") -> None:
            counts = () if isinstance(shares, Status) else ShareResponse.FromString(shares).rejected_calls
            for keyspace_id, count in zip_longest(limited, counts):
                rows[keyspace_id]["rate_limited"] = count
            view.gather_states(on_states)

        def on_states(states: States) -> None:
            rejected = Counter[str]()
            for state in states.values():
                for (name,), count in state["metrics"].get("kvorum_keyspace_rejected_requests_total", ()):
                    rejected[name] += count
            for row in rows.values():
                row["rejected"] = rejected[row["name"]]
            query_others(OPERATOR_LIST, listing, Catalog, request.header(b"authorization") or "", send)

        def send(others: dict[str, Catalog | str]) -> None:
            add_load(page, {f"{member.member_id:x}": catalog, **others})
            request.respond(200, (JSON, NO_STORE, *SECURITY_HEADERS), orjson.dumps(page))

        if limited and member.leader:
            query = ShareRequest(keyspace_ids=limited).SerializeToString()
            member.calls.query_leader(CallbackCall(on_rate_limited), Op.SHARE_RATES, query, 0, user)
        else:
            on_rate_limited()

    def list_as(user: bytes) -> None:
        call = CallbackCall(partial(on_catalog, user), lambda status: respond_with_error(request, *status))
        member.calls.read(call, Op.KEYSPACE_LIST, listing.SerializeToString(), user=user)

    resolve_user(member, http_caller(request), list_as)
