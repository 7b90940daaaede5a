"""Gathers the facts for `kvorumctl cluster status` from all members at once, so that one that hangs hides no other."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple
from urllib.error import URLError

from kvorum import AsyncClient, EtcdError, LoginFailed
from kvorum.base import compact_json
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.client import api
from kvorum.client.operator_api import LIST_CLIENTS
from kvorum.ctl.methods import PlainMethod
from kvorum.ctl.session import LoginRejected, Session, create_client
from kvorum.ctl.tls_hints import tls_hint
from kvorum.errors import PERMISSION_DENIED, USER_EMPTY, Code
from kvorum.pb.clients_pb2 import ClientList, ClientQuery, ServerProcess
from kvorum.pb.rpc_pb2 import Member, MemberListRequest, StatusRequest, StatusResponse
from kvorum.server.status.facts import REPORT, Facts
from kvorum.tools.scrape import Sample, http_context, read_metrics

DEFAULT_TIMEOUT_S: Final = 5.0
MAX_URLS: Final = 64
"""The members supply the URLs to query, and each URL takes a thread and two connections."""
MISSING_METRICS: Final = "the metrics of"
_NO_RESPONSE: Final = "timed out"


class Survey(NamedTuple):
    members: list[Facts]
    membership_error: str
    missing: list[str]
    """The facts that are not available, each with the reason."""


@dataclass
class Responses:
    """The responses of one endpoint. A string is the error of a failed request."""

    url: str
    status: StatusResponse | str = ""
    members: Sequence[Member] | str = ""
    read_error: str = ""
    samples: Sequence[Sample] | str = ""
    report: dict[str, Any] = field(default_factory=dict)
    processes: Sequence[ServerProcess] = ()

    @property
    def is_proxy(self) -> bool:
        """A proxy lists itself in place of the members, without an ID."""
        return not isinstance(self.members, str) and not all(member.ID for member in self.members)

    def facts(self) -> Facts:
        facts = Facts(endpoint=self.url)
        status = self.status
        if not isinstance(self.samples, str):
            facts.add_metrics(self.samples)
        facts.read_error = "" if facts.is_learner or _is_denial(self.read_error) else self.read_error
        if isinstance(status, str):
            # Without a login, a member rejects Status, but its metrics still describe it.
            return facts if facts.id and _is_denial(status) else Facts(endpoint=self.url, error=status)
        member_id = f"{status.header.member_id:x}"
        if facts.id != member_id:  # behind a load balancer, the metrics may be those of another member
            facts = Facts(id=member_id, endpoint=self.url)
            if self.report.get("id") == member_id:
                facts.add_metrics(self.report.get("metrics", ()))
                facts.state = (self.report.get("keyspace") or {}).get("state", facts.state)
                facts.caught_up_at = (self.report.get("keyspace") or {}).get("caught_up_at", 0)
        facts.api_version = status.version
        facts.has_leader = bool(status.leader)
        facts.is_leader = status.leader == status.header.member_id
        facts.term = status.raftTerm
        facts.committed = status.raftIndex
        facts.applied = status.raftAppliedIndex
        facts.used_bytes = status.dbSizeInUse
        facts.file_bytes = status.dbSize
        facts.quota_bytes = status.dbSizeQuota or facts.quota_bytes  # etcd 3.5 has it only as a metric
        facts.is_learner = status.isLearner
        facts.read_error = "" if status.isLearner else self.read_error  # a learner rejects such reads
        facts.release = facts.release or self.report.get("release", "")
        facts.backup = self.report.get("backup")
        facts.processes = self.processes
        facts.add_errors(status.errors)
        return facts


def _is_denial(error: str) -> bool:
    return error in (USER_EMPTY.message, PERMISSION_DENIED.message)


def combine(endpoints: Sequence[Responses], login_error: str = "") -> Survey:
    """Matches the responses to the members by ID. Raises CommandFailed if they do not describe one cluster."""
    direct = _members_of_one_cluster(endpoints)
    found = [(endpoint, endpoint.facts()) for endpoint in direct]
    missing = _missing_information(found)
    # A list that a quorum has confirmed is current. Without a quorum, the most advanced member has the best one.
    found.sort(key=lambda pair: (bool(pair[0].read_error), -pair[1].applied))
    listed = next((endpoint.members for endpoint, _ in found if not isinstance(endpoint.members, str)), None)
    if listed is None:
        best = min(found, key=lambda pair: bool(pair[1].error))[0]
        return Survey(sorted((facts for _, facts in found), key=_order), login_error or str(best.members), missing)
    all_facts = [facts for _, facts in found]
    members = [_member_facts(member, all_facts) for member in listed]
    member_addresses = {_address(url) for member in listed for url in member.clientURLs}
    members += [facts for facts in all_facts if facts.is_waiting and _address(facts.endpoint) not in member_addresses]
    return Survey(sorted(members, key=_order), "", missing)


def _members_of_one_cluster(endpoints: Sequence[Responses]) -> list[Responses]:
    """Returns the endpoints that are not proxies. Raises CommandFailed if they belong to several clusters."""
    direct = [endpoint for endpoint in endpoints if not endpoint.is_proxy]
    if not direct:
        raise CommandFailed("a proxy hides the members: pass their client URLs in --endpoints", EXIT_BAD_ARGUMENTS)
    clusters = {each.status.header.cluster_id: each.url for each in direct if not isinstance(each.status, str)}
    if len(clusters) > 1:
        raise CommandFailed(f"{' and '.join(clusters.values())} belong to different clusters")
    return direct


def _missing_information(found: Sequence[tuple[Responses, Facts]]) -> list[str]:
    """Describes what the survey could not learn from members that have responded."""
    missing = [
        f"{MISSING_METRICS} {endpoint.url}, with its disk latency, repairs and certificates: {endpoint.samples}"
        for endpoint, facts in found
        if isinstance(endpoint.samples, str) and not facts.error
    ]
    if any(facts.release for _, facts in found) and not any(endpoint.report for endpoint, _ in found):
        missing.append("the backup's age, which needs a login, and members with the console enabled")
    return missing


def _member_facts(member: Member, found: Sequence[Facts]) -> Facts:
    member_id = f"{member.ID:x}"
    addresses = {_address(url) for url in member.clientURLs}
    at_its_urls = [facts for facts in found if _address(facts.endpoint) in addresses]
    # An endpoint such as a forwarded port can reach a member whose own URLs are unreachable from here.
    facts = next((facts for facts in (*at_its_urls, *found) if facts.id == member_id), None)
    if facts is None and at_its_urls:
        other = at_its_urls[0]
        facts = Facts(endpoint=other.endpoint, error=other.error or f"member {other.id} responds at its URL")
    facts = facts or Facts(error="too many URLs to query" if addresses else "the member has not started yet")
    return replace(facts, id=member_id, name=member.name, peer_urls=member.peerURLs, is_learner=member.isLearner)


def _order(facts: Facts) -> tuple[bool, str, str]:
    return not facts.name, facts.name, facts.endpoint


def _address(url: str) -> str:
    try:
        return parse_endpoint(url).address
    except ValueError:
        return url  # the request to it reports the error


async def survey(session: Session) -> Survey:
    """Each request has --command-timeout, and all members are queried as soon as one endpoint has listed them."""
    timeout_s = session.timeout_s or DEFAULT_TIMEOUT_S
    kwargs = {**session.cluster_client_kwargs, "timeout": timeout_s}
    client = create_client(AsyncClient, kwargs)
    login_error = ""
    try:
        try:
            await client.log_in()
        except LoginFailed as error:
            raise LoginRejected(error.message) from None
        except EtcdError as error:
            login_error = f"a password login needs a quorum, and has failed ({error.message})"
            await client.close()
            client = create_client(AsyncClient, {**kwargs, "user": None, "password": None})
        with ThreadPoolExecutor(MAX_URLS) as pool:
            poll = _Poll(client, pool, kwargs, timeout_s)
            return combine(await poll.run(session.endpoints), login_error)
    finally:
        await client.close()


class _JsonMessage:
    """Stands in for a protobuf message in the console's report call, whose request and response are JSON."""

    FromString = staticmethod(compact_json.loads)

    def SerializeToString(self) -> bytes:
        return b"1e18"  # no samples are newer than this time


class _Poll:
    def __init__(self, client: AsyncClient, pool: ThreadPoolExecutor, kwargs: dict[str, Any], timeout_s: float) -> None:
        self._client = client
        self._pool = pool
        self._context = http_context(kwargs["tls"])
        self._timeout_s = timeout_s
        self._endpoints: dict[str, Responses] = {}
        self._tasks = asyncio.TaskGroup()

    async def run(self, urls: Sequence[str]) -> list[Responses]:
        async with self._tasks:
            for url in urls:
                self._add(url)
        endpoints = list(self._endpoints.values())
        # The first responses are seconds apart if a member is slow, which under load would look like lag.
        await asyncio.gather(*[self._get_status(each) for each in endpoints if not isinstance(each.status, str)])
        return endpoints

    def _add(self, url: str) -> None:
        if _address(url) not in self._endpoints and len(self._endpoints) < MAX_URLS:
            endpoint = self._endpoints[_address(url)] = Responses(url)
            self._tasks.create_task(self._query(endpoint))

    async def _query(self, endpoint: Responses) -> None:
        calls = [
            self._tasks.create_task(call)
            for call in (
                self._get_status(endpoint),
                self._get_members(endpoint),
                self._get_report(endpoint),
                self._get_proxies(endpoint),
            )
        ]
        try:
            endpoint.samples = await asyncio.get_running_loop().run_in_executor(
                self._pool, read_metrics, endpoint.url, self._context, self._timeout_s
            )
        except OSError as error:
            cause = error.reason if isinstance(error, URLError) else error
            text = _NO_RESPONSE if isinstance(cause, TimeoutError) else str(cause)
            endpoint.samples = f"{text}. {tls_hint(text)}".rstrip(". ")
            if isinstance(cause, ConnectionRefusedError):  # the calls would reconnect until their timeout
                for call in calls:
                    call.cancel()
                endpoint.status = endpoint.members = endpoint.read_error = "connection refused"
        await asyncio.wait(calls)
        if endpoint.status == _NO_RESPONSE and isinstance(endpoint.samples, str):
            endpoint.status = endpoint.samples  # it has the cause, such as a TLS error

    async def _call(self, endpoint: Responses, method: Any, request: Any) -> Any:
        """The response, or the text of the error."""
        try:
            return await self._client.call(method, request, endpoint=endpoint.url)
        except EtcdError as error:
            # Without a connection, the client's error describes all of its endpoints instead of this one.
            return _NO_RESPONSE if error.code == Code.DEADLINE_EXCEEDED or not error.endpoint else error.message
        except ValueError as error:  # a member advertises an invalid URL
            return str(error)

    async def _get_status(self, endpoint: Responses) -> None:
        endpoint.status = await self._call(endpoint, api.STATUS, StatusRequest())

    async def _get_members(self, endpoint: Responses) -> None:
        """A linearizable list proves that the member reaches a quorum and has applied everything committed. Unlike a
        range, it needs no permission, and a standby serves it too. A serializable list works without a quorum."""

        async def get(linearizable: bool) -> None:
            response = await self._call(endpoint, api.MEMBER_LIST, MemberListRequest(linearizable=linearizable))
            if isinstance(response, str):
                if linearizable:
                    endpoint.read_error = response
                endpoint.members = endpoint.members or response
            elif linearizable or isinstance(endpoint.members, str):
                endpoint.members = response.members
                if not endpoint.is_proxy:
                    for url in [url for member in response.members for url in member.clientURLs]:
                        self._add(url)

        await asyncio.gather(get(False), get(True))

    async def _get_proxies(self, endpoint: Responses) -> None:
        """etcd and earlier releases know no proxies, and only root gets their names."""
        response = await self._call(endpoint, LIST_CLIENTS, ClientQuery(servers_only=True, accepts_redacted=True))
        if isinstance(response, ClientList):
            endpoint.processes = response.servers

    async def _get_report(self, endpoint: Responses) -> None:
        """etcd, and a member without the console, have no report."""
        report = await self._call(endpoint, PlainMethod(REPORT, _JsonMessage), _JsonMessage())  # type: ignore[arg-type]
        if isinstance(report, dict):
            endpoint.report = report
