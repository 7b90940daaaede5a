"""Builds the responses under /console/api/ from the RPCs that members and proxies offer to any client."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import zip_longest
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from urllib.error import HTTPError

from kvorum import EtcdError, LoginFailed
from kvorum.base import compact_json
from kvorum.base.tenancy.tenant_settings import has_rate_limit
from kvorum.base.wire.exchange import JSON, Request
from kvorum.client import api
from kvorum.client.operator_api import LIST, LIST_CLIENTS, SHARE_RATES
from kvorum.ctl.admin.survey import DEFAULT_TIMEOUT_S, MAX_URLS
from kvorum.ctl.certificate_files import read_common_name
from kvorum.ctl.console.calls import Calls
from kvorum.ctl.session import PROBE_TIMEOUT_S, Session
from kvorum.errors import USER_EMPTY, USER_NOT_FOUND, Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ListRequest, ShareRequest, ShareResponse
from kvorum.server.clients.merge import QUERY_TIMEOUT_S, merge
from kvorum.server.console import queries
from kvorum.server.console.clients import parse_query
from kvorum.server.console.cluster import ClusterView, ReportDone, parse_report_response
from kvorum.server.console.files import NO_STORE, ROOT, SECURITY_HEADERS
from kvorum.server.console.keyspace_load import add_load
from kvorum.server.console.keyspaces import keyspace_json
from kvorum.server.json_api.call import respond_with_error
from kvorum.server.status.facts import REPORT
from kvorum.tools.scrape import http_context, read_page

_REPORT: Final = SimpleNamespace(path=REPORT, reply=SimpleNamespace(FromString=bytes))  # Its messages are JSON.
_UNSUPPORTED: Final = "Only kvorum's members provide this. The server is etcd, or an earlier release of kvorum."
_OUTAGE_STATUSES: Final = (429, 500, 503, 504)


def _cause_of(error: OSError | ValueError) -> str:
    """The proxy's own message, unless there is none, as when a load balancer has responded."""
    if isinstance(error, HTTPError):
        with suppress(OSError, ValueError, KeyError, TypeError):
            return str(compact_json.loads(error.read())["message"])
    return str(error)


def _usage_error(error: OSError | ValueError) -> EtcdError:
    """Tells an outage from settings with which a proxy never provides the usage. May read the response's body."""
    if isinstance(error, TimeoutError):
        text = "The proxy's read from the cluster has timed out, as it does while the cluster has no quorum."
        return EtcdError(text, Code.UNAVAILABLE)
    if isinstance(error, HTTPError) and error.code in _OUTAGE_STATUSES:
        return EtcdError(f"The proxy cannot read from the cluster: {_cause_of(error)}", Code.UNAVAILABLE)
    needs = "a kvorum proxy with the console enabled, and --user where authentication is enabled"
    return EtcdError(
        f"Rates and limits are not available ({_cause_of(error)}). They need {needs}.", Code.FAILED_PRECONDITION
    )


class Pages:
    def __init__(self, session: Session, calls: Calls) -> None:
        loop = asyncio.get_running_loop()
        kwargs = session.client_kwargs
        self._calls = calls
        self._core = calls.core
        self._queries = queries.Queries()
        self._keyspace = session.keyspace
        self._timeout_s = session.timeout_s or DEFAULT_TIMEOUT_S
        self._context = http_context(kwargs["tls"])
        self._user = kwargs["keyspace_user" if self._keyspace else "user"]
        if kwargs["tls"] and kwargs["tls"].certificate and not (self._user or self._keyspace or kwargs["token"]):
            self._user = read_common_name(Path(kwargs["tls"].certificate))
        self._is_proxy = False
        self._cluster_id = 0
        self._login_error: LoginFailed | None = None
        """From the last listing of the members. Their reports then fail too, although they may be healthy."""
        certificate = (
            Path(kwargs["tls"].certificate).read_bytes() if kwargs["tls"] and kwargs["tls"].certificate else b""
        )
        self._selection = [session.endpoints, self._keyspace, kwargs["token"], certificate.hex()]
        self._view = ClusterView(0, self._list_members, self._local_report, self, loop.time, loop.call_later)
        self._pages: dict[str, Callable[[Request], Awaitable[Any]]] = {"session": self._session}
        self._pages["keyspace-prefix"] = self._keyspace_prefix
        if not self._keyspace:
            self._pages.update(cluster=self._cluster, clients=self._clients, keyspaces=self._keyspaces, use=self._usage)

    async def check_access(self) -> None:
        """Listing the members needs a login, but no permission or quorum. A proxy lists itself, without an ID."""
        listed = await self._members()
        self._is_proxy = not all(member.ID for member in listed.members)
        self._cluster_id = listed.header.cluster_id
        try:  # Only a call that requires root shows whether a certificate names a user.
            await self._core.call(api.ROLE_LIST, rpc.AuthRoleListRequest(), timeout=PROBE_TIMEOUT_S)
        except EtcdError as error:  # The console also serves other users, a standby, and a cluster without a quorum.
            if error.message in (USER_EMPTY.message, USER_NOT_FOUND.message):
                raise

    def serve(self, request: Request) -> None:
        page = self._pages.get(request.path.removeprefix(f"{ROOT}/api/"))
        if request.path.startswith(queries.PATH):
            self._queries.serve(request, self._calls.gateway)
        elif page is None:
            self._calls.gateway.dispatch(request)
        elif request.require_method("GET"):
            self._calls.spawn(self._respond(request, page))

    async def _respond(self, request: Request, page: Callable[[Request], Awaitable[Any]]) -> None:
        try:
            request.respond(200, (JSON, NO_STORE, *SECURITY_HEADERS), compact_json.dumps(await page(request)))
        except EtcdError as error:
            respond_with_error(request, error.code, _UNSUPPORTED if error.code == Code.UNIMPLEMENTED else error.message)
        except ValueError as error:
            respond_with_error(request, Code.INVALID_ARGUMENT, str(error))

    async def _session(self, request: Request) -> dict[str, Any]:
        served = "keyspace" if self._keyspace else "member"
        notice = None
        tenant = None
        if self._is_proxy and not self._keyspace:
            try:
                usage = await self._usage(request)
                tenant = [usage["tenant"], usage.get("keyspace")]
                served = "proxy" if usage["tenant"] is None else "tenants"
            except EtcdError as error:
                if error.code != Code.FAILED_PRECONDITION:  # An outage passes, so it must not decide the tab's pages.
                    raise
                served = "tenants"
                notice = error.message
        # The pages keep drafts and URLs apart by this. At a proxy, the credentials select the keys.
        scope = sha256(compact_json.dumps([self._cluster_id, self._selection, tenant])).hexdigest()
        return {"scope": scope, "served": served, "user": self._user, "keyspace": self._keyspace, "notice": notice}

    async def _keyspace_prefix(self, request: Request) -> str:
        return await self._calls.look_up_prefix(request.query.get("name", [""])[0])

    async def _usage(self, request: Request) -> Any:
        """No RPC has the usage, but a proxy identifies a tenant over HTTP too."""
        await self._members()  # This renews the token, and fails over.
        address, is_secure = self._core.upstream.endpoints.current
        url = {None: "", False: "http://", True: "https://"}[is_secure] + address
        arguments = url, f"{ROOT}/api/use", self._context, self._timeout_s, self._core.token
        try:
            return compact_json.loads(await asyncio.to_thread(read_page, *arguments))
        except (OSError, ValueError) as error:
            raise await asyncio.to_thread(_usage_error, error) from None

    async def _keyspaces(self, request: Request) -> dict[str, Any]:
        after_id = int(request.query.get("after", ["0"])[0], 16)
        listing = ListRequest(after_id=after_id, usage=True)
        catalog = await self._core.call(LIST, listing)
        rows = {one.entry.id: keyspace_json(one) | {"rejected": None} for one in catalog.keyspaces}
        page = {"at": time.monotonic(), "more": catalog.more, "keyspaces": list(rows.values())}
        page["member"] = f"{catalog.header.member_id:x}"
        add_load(page, await self._query_members(LIST, listing))
        if limited := [one.entry.id for one in catalog.keyspaces if has_rate_limit(one.entry.settings)]:
            shares = ShareResponse()
            with suppress(EtcdError):  # Only the leader has these counts. Without one, they are reported as unknown.
                shares = await self._core.call(SHARE_RATES, ShareRequest(keyspace_ids=limited))
            for keyspace_id, count in zip_longest(limited, shares.rejected_calls):
                rows[keyspace_id]["rate_limited"] = count
        return page

    async def _clients(self, request: Request) -> dict[str, Any]:
        query = parse_query(request)
        query.console.SetInParent()  # The members then omit this connection.
        return merge(query, await self._query_members(LIST_CLIENTS, query))

    async def _query_members(self, method: Any, request: Any) -> dict[str, Any]:
        """Returns each member's response or error text. The error of the current member is raised."""
        listed = await self._members()

        async def query_member(member: rpc.Member) -> tuple[str, Any]:
            name = f"{member.name} ({member.ID:x})"
            is_current = listed.header.member_id == member.ID
            urls = [self._core.current_endpoint] if is_current else member.clientURLs
            try:
                return name, await self._call_member(urls, method, request)
            except EtcdError as error:
                if is_current:
                    raise
                return name, error.message

        members = [member for member in listed.members[:MAX_URLS] if member.clientURLs]
        return dict(await asyncio.gather(*map(query_member, members)))

    async def _cluster(self, request: Request) -> dict[str, Any]:
        page = asyncio.Queue[dict[str, Any]]()
        self._view.get_page(float(request.query.get("since", ["0"])[0]), "", page.put_nowait)
        result = await page.get()
        if self._login_error is not None:
            raise EtcdError(self._login_error.message, self._login_error.code)
        return result

    async def _members(self) -> rpc.MemberListResponse:
        return await self._core.call(api.MEMBER_LIST, rpc.MemberListRequest())

    async def _call_member(self, urls: Sequence[str], method: Any, request: Any) -> Any:
        timeout_s = max(self._timeout_s, QUERY_TIMEOUT_S + 0.5)
        try:
            return await self._core.call(method, request, endpoint=urls[0], timeout=timeout_s)
        except ValueError as error:  # The member advertises an invalid URL.
            raise EtcdError(str(error)) from None
        except EtcdError as error:
            if error.code != Code.UNAVAILABLE or len(urls) == 1:
                raise
        return await self._call_member(urls[1:MAX_URLS], method, request)

    # For ClusterView. Its local member is the one at the current endpoint, which may be a forwarded port.

    def _list_members(self, on_done: Callable[[Sequence[rpc.Member] | None], None]) -> None:
        async def run() -> None:
            try:
                listed = await self._members()
            except EtcdError as error:  # The page keeps the previous members, and shows the error of each.
                self._login_error = error if isinstance(error, LoginFailed) else None
                self._view.member_id = 0
                on_done(None)
            else:
                self._login_error = None
                self._view.member_id = listed.header.member_id
                on_done(listed.members[:MAX_URLS])

        self._calls.spawn(run())

    def _local_report(self, since: float, on_done: ReportDone) -> None:
        self.request_report([self._core.current_endpoint], since, "", on_done)

    def request_report(self, urls: Sequence[str], since: float, token: str, on_done: ReportDone) -> None:
        async def run() -> None:
            try:
                on_done(await self._report(urls, since))
            except EtcdError as error:
                on_done(error.message)

        self._calls.spawn(run())

    async def _report(self, urls: Sequence[str], since: float) -> dict[str, Any] | str:
        try:
            request = SimpleNamespace(SerializeToString=lambda: compact_json.dumps(since))
            return parse_report_response(Code.OK, "", await self._call_member(urls, _REPORT, request))
        except EtcdError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
        # etcd and members without the console have no report, and must not be shown as down.
        status = await self._call_member(urls, api.STATUS, rpc.StatusRequest())
        return {
            "partial": True,
            "version": status.version,
            "leader": f"{status.leader:x}" if status.leader else "",
            "term": status.raftTerm,
            "committed": status.raftIndex,
            "applied": status.raftAppliedIndex,
            "db_size": status.dbSize,
            "db_in_use": status.dbSizeInUse,
            "quota": status.dbSizeQuota,
            "alarms": list(status.errors),
        }
