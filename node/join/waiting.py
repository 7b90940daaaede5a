"""A member with --join that cannot start yet. This module is pure: `server.py` and the simulator send its calls.

Apart from `UnknownData`, a waiting member is in one of three states, and leaves them only in this order:

    other address    It does not advertise its registered peer URLs, so its disk may be a copy. It starts with its data
                     once one of those URLs reaches it.
    with old data    Its data is damaged, or its ID was removed. It discards the data only with the leader's permission,
                     or after an operator has added its address again.
    a candidate      It has no data, but a random ID under which it has never voted. It starts once the leader has added
                     that ID, or once `cluster init` has committed a cluster with it. A restart draws another ID, unless
                     it has agreed to a cluster at this address.

`cluster init` is a two-phase commit. The member that receives it checks that all listed members are candidates, and
has each one durably *agree* to the list of their IDs, from which the cluster ID is derived. It then tells them to
*commit*. A candidate commits only its latest agreement, and only if it is told to or sees that cluster running. So an
interrupted attempt either completes or is replaced as a whole, and no member creates a cluster by itself.
`restoring.py` uses the same steps to create a cluster from a snapshot.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from google.protobuf.message import DecodeError, Message

from kvorum.base.net.urls import parse_url
from kvorum.errors import MEMBERS_MUST_RESPOND, ApiError, Code, Status
from kvorum.node.capabilities import THIS_RELEASE
from kvorum.node.cluster_settings import NO_FLAG
from kvorum.node.eligibility import REASONS, Action, Fence, FenceCause, Verdict
from kvorum.node.identity import InitialMember, MemberIdentity
from kvorum.node.join import from_etcd
from kvorum.node.join.rules import update_hint
from kvorum.node.join.steps import StepLog
from kvorum.node.start import ids
from kvorum.pb.join_pb2 import (
    AgreeRequest,
    CommitRequest,
    EtcdCopy,
    InitResponse,
    JoinRequest,
    JoinResponse,
    JoinStatus,
    JoinStatusRequest,
    RestorePlan,
)
from kvorum.pb.rpc_pb2 import Member

POLL_INTERVAL_S: Final = 0.5

CALLER_POLLS: Final = 20
"""A cluster counts as running for this many polls after one of its members has connected."""

CERTIFICATE_HINT: Final = "(do both members have the same --cluster-secret, --peer-secret or peer CA?)"
"""Ends the error of a call for which either side has rejected the other's certificate."""

JOIN_STATUS: Final = "/kvorum.Peer/JoinStatus"
JOIN_AGREE: Final = "/kvorum.Peer/Agree"
JOIN_COMMIT: Final = "/kvorum.Peer/Commit"
JOIN_UPLOAD: Final = "/kvorum.Peer/Upload"
JOIN_SEND: Final = "/kvorum.Peer/Send"
JOIN_WITHDRAW: Final = "/kvorum.Peer/Withdraw"
JOIN_REQUEST: Final = "/kvorum.Peer/Join"
"""The calls on the peer port. The last returns a JoinResponse, and the others a JoinStatus."""


class Call(NamedTuple):
    url: str
    method: str
    request: Message


type Steps[T] = Generator[list[Call], list[Any], T]
"""Each `yield` sends calls in parallel, and returns each one's response, or its error as text."""

Statuses = Mapping[str, JoinStatus]
"""By the peer URL that responded."""


class KnownPeers(NamedTuple):
    """The members' peer URLs as this member saw them last. The --join list may be much older."""

    cluster_id: int = 0
    urls: tuple[str, ...] = ()


class Settings(NamedTuple):
    name: str
    peer_urls: tuple[str, ...]
    listed_urls: tuple[str, ...]
    known: KnownPeers = KnownPeers()
    has_new_cluster_defaults: bool = False
    """To the installer, a cluster whose members are all down looks like a new one, which gets authentication. A
    member that joined with that setting would impose it on that cluster."""
    quota_flag: int = NO_FLAG
    read_etcd_copy: Callable[[], EtcdCopy | None] | None = None
    """Set if the member replaces etcd. It returns None while the copy is unusable."""
    enables_auth: bool = False


class Candidate(NamedTuple):
    """`agreed` are the members of the cluster that it has agreed to create, sorted by ID; empty if there is none."""

    id: int
    agreed: tuple[InitialMember, ...] = ()
    restore: bytes = b""
    """The serialized plan, if that cluster is to be restored from a snapshot."""

    @property
    def agreed_cluster_id(self) -> int:
        return ids.cluster_id((member.id for member in self.agreed), self.restore) if self.agreed else 0

    def has_agreed_at(self, peer_urls: Iterable[str]) -> bool:
        return any(member.id == self.id and set(member.peer_urls) == set(peer_urls) for member in self.agreed)


class OldData(NamedTuple):
    """`damage` is empty for a member that was removed. `has_served`: it has served clients since its process began."""

    identity: MemberIdentity
    damage: str
    has_served: bool

    @property
    def is_copy(self) -> bool:
        return self.damage == REASONS[FenceCause.COPY]


class OtherAddress(NamedTuple):
    identity: MemberIdentity
    registered_urls: tuple[str, ...]


class UnknownData(NamedTuple):
    """Data without an identity, as while only one of two volumes is mounted. Only an operator can end this state."""

    reason: str


State = OldData | OtherAddress | Candidate | UnknownData


def state_for(identity: MemberIdentity, verdict: Verdict, *, has_served: bool) -> OldData | OtherAddress:
    if verdict.action is Action.CONFIRM_ADDRESS:
        return OtherAddress(identity, tuple(verdict.reason.split(",")))
    assert verdict.action is Action.AWAIT_REPAIR, verdict
    return OldData(identity, verdict.reason, has_served)


class Disk(Protocol):
    """Each change is durable when its method returns."""

    def save_candidate(self, candidate: Candidate) -> None: ...

    def save_identity(self, identity: MemberIdentity) -> None: ...

    def save_fence(self, fence: Fence) -> None: ...

    def is_staged(self, cluster_id: int) -> bool:
        """Whether the restored store of this cluster is ready."""

    def discard_obstacle(self) -> str:
        """The reason why the data cannot be discarded now, or empty."""

    def discard(self, member_id: int) -> None:
        """Moves the data aside."""


class WaitingMember:
    """Call `poll` repeatedly, and the handlers at any time, until `identity` is set. The handlers raise ApiError."""

    def __init__(
        self,
        settings: Settings,
        state: State | None,
        disk: Disk,
        new_id: Callable[[], int],
        log: StepLog,
    ) -> None:
        self._settings = settings
        self._disk = disk
        self._new_id = new_id
        self._log = log
        if isinstance(state, Candidate) and not state.has_agreed_at(settings.peer_urls):
            state = None  # other machines may have the same file, from one image
        self._state = state or self._new_candidate()
        may_be_copy = isinstance(state, OtherAddress) or (isinstance(state, OldData) and state.is_copy)
        self._instance = new_id() if may_be_copy else 0
        self._calling_cluster = (0, 0)  # its ID, and the polls for which it still counts
        self.identity: MemberIdentity | None = None
        """Set, and durable, once the member may start."""
        self.reason = "it has not queried the other members yet"
        """The condition that it waits for, with the operator's next step if there is one."""

    def _new_candidate(self) -> Candidate:
        candidate = Candidate(self._new_id())
        self._disk.save_candidate(candidate)
        return candidate

    def _start(self, identity: MemberIdentity) -> None:
        assert self.identity is None and isinstance(self._state, Candidate), "a member would take a second identity"
        self._disk.save_identity(identity)
        self.identity = identity

    def status(self) -> JoinStatus:
        settings = self._settings
        state = self._state
        if isinstance(state, UnknownData):
            raise retryable(state.reason)
        status = JoinStatus(name=settings.name, peer_urls=settings.peer_urls, listed_urls=settings.listed_urls)
        status.instance = self._instance
        status.can_restore = True
        if isinstance(state, Candidate) and self.identity is None:
            status.id = state.id
            status.agreed_cluster_id = state.agreed_cluster_id
            status.enables_auth = settings.enables_auth
            if settings.read_etcd_copy:
                status.MergeFrom(JoinStatus(replaces_etcd=True, etcd=settings.read_etcd_copy()))
        else:
            identity = self.identity if isinstance(state, Candidate) else state.identity
            assert identity is not None
            status.id = identity.member_id
            status.cluster_id = identity.cluster_id
        return status

    def on_peer_connected(self, cluster_id: int, member_id: int = 0) -> None:
        """A running member has tried to open a stream to this one, so its cluster has `member_id` at this address."""
        self._calling_cluster = (cluster_id, CALLER_POLLS)
        if isinstance(self._state, OtherAddress):
            identity = self._state.identity
            if (cluster_id, member_id) == (identity.cluster_id, identity.member_id):
                self.identity = identity

    # joining and repair

    def poll(self) -> Steps[None]:
        """Queries the other members, and takes the next step if one is possible."""
        state = self._state
        (_, own_urls, listed_urls, known, *_) = self._settings
        statuses, failures = yield from _query(sorted({*listed_urls, *known.urls}.difference(own_urls)))
        # An address that is not listed may have a new owner.
        statuses = {
            url: found for url, found in statuses.items() if url in listed_urls or found.cluster_id == known.cluster_id
        }
        caller, polls = self._calling_cluster
        self._calling_cluster = (caller, polls - 1) if polls else (0, 0)
        if any(url not in listed_urls for url in statuses):  # the coordinator of an `init` would not query that member
            self.on_peer_connected(known.cluster_id)
        if isinstance(state, OldData | OtherAddress):
            statuses |= yield from _query_remaining_voter(state.identity.member_id, statuses)
        if self.identity is not None:  # committed meanwhile
            return
        if isinstance(state, OldData):
            reason = yield from self._poll_with_data(state, statuses, failures)
            self.reason = f"{_describe_problem(state)}; {reason}" if reason else "it has discarded its data"
        elif isinstance(state, UnknownData):
            self.reason = state.reason
        elif isinstance(state, OtherAddress):
            self.reason = yield from self._confirm_address(state, statuses)
        else:
            self.reason = yield from self._poll_as_candidate(statuses, failures)

    def _confirm_address(self, state: OtherAddress, statuses: Statuses) -> Steps[str]:
        """Calls the registered URLs, which may reach this member under another name, or the original of its disk."""
        identity = state.identity
        member_id = identity.member_id
        cluster_id = identity.cluster_id
        owners = (yield from _query(state.registered_urls))[0].values()
        if self.identity is not None or any(owner.instance == self._instance for owner in owners):
            self.identity = identity
            return "it is starting"
        running = [found for found in (*owners, *statuses.values()) if found.cluster_id == cluster_id and found.members]
        if any(_confirms_removal(member_id, status) for status in running):
            self._disk.save_fence(Fence(FenceCause.REMOVED, member_id))
            self._state = OldData(identity, "", has_served=False)
        elif any(status.id == member_id for status in running):
            # The original keeps voting, so this copy stays outdated even if it takes over that address later.
            self._disk.save_fence(Fence(FenceCause.COPY, member_id))
            self._state = OldData(identity, REASONS[FenceCause.COPY], has_served=False)
        elif not owners and not set(self._settings.peer_urls).isdisjoint(state.registered_urls):
            self.identity = identity  # behind NAT, a member may be unable to call the URL that it advertises
            return "it is starting"
        elif unconfirmed := [status for status in running if member_id in status.still_needed]:
            return (
                "it was removed from the cluster, but the leader has not confirmed that yet; "
                f"{_unconfirmed_removal_advice(state, unconfirmed)}"
            )
        else:
            return (
                f"its data belongs to member {member_id:x}, whose peer URL {', '.join(state.registered_urls)} does not "
                f"reach it; {_address_advice(state, self._settings.peer_urls, running)}"
            )
        return _describe_problem(self._state)

    def _poll_with_data(self, old: OldData, statuses: Statuses, failures: str) -> Steps[str]:
        member_id = old.identity.member_id
        cluster_id = old.identity.cluster_id
        statuses = {url: status for url, status in statuses.items() if status.cluster_id == cluster_id}
        if old.damage and any(_confirms_removal(member_id, status) for status in statuses.values()):
            # The data may become usable again, as when its WAL's volume returns.
            self._disk.save_fence(Fence(FenceCause.REMOVED, member_id))
            old = self._state = old._replace(damage="")
        if obstacle := self._disk.discard_obstacle():
            return obstacle
        if not any(_confirms_removal(member_id, status) and self._added_member(status) for status in statuses.values()):
            request = self._request(cluster_id, member_id)
            request.has_data = True
            request.damage = old.damage
            request.has_served = old.has_served
            response = yield from _request_leader(request, statuses, failures)
            if response.result != JoinResponse.DISCARD:
                return response.reason
        self._disk.discard(member_id)
        self._report("join.Discard", "moved this member's data aside", cluster_id, member_id)
        self._state = self._new_candidate()
        return ""

    def _poll_as_candidate(self, statuses: Statuses, failures: str) -> Steps[str]:
        candidate = self._candidate()
        urls_by_cluster: dict[int, list[str]] = {}
        for url, status in statuses.items():
            if status.cluster_id:
                urls_by_cluster.setdefault(status.cluster_id, []).append(url)
        if not urls_by_cluster and CERTIFICATE_HINT in failures:  # those members may well have data
            return f"it has no data, and cannot query the listed members with these peer certificates{failures}"
        if not urls_by_cluster and self._settings.read_etcd_copy:
            return "it replaces etcd: once all members do, run `kvorumctl cluster init --from-etcd`"
        if not urls_by_cluster:
            return self._unlisted_cluster() or (
                "it has no data, and no listed member has any: run `kvorumctl cluster init` to create an empty "
                f"cluster; if there was one, mount its volumes or restore a backup instead, with --from{failures}"
            )
        is_used = any(_has_used(candidate.id, status) for status in statuses.values())  # as by a copy of an empty disk
        if is_used or (candidate.agreed_cluster_id in urls_by_cluster and self._lacks_staged_store(candidate)):
            self._state = self._new_candidate()
        elif candidate.agreed_cluster_id in urls_by_cluster:
            self.commit(CommitRequest(cluster_id=candidate.agreed_cluster_id))
        elif len(urls_by_cluster) > 1:
            clusters = "; ".join(f"{id_:x} at {', '.join(urls)}" for id_, urls in urls_by_cluster.items())
            return (
                f"--join lists members of different clusters ({clusters}); correct the list, or stop the stray member"
            )
        elif self._settings.has_new_cluster_defaults:
            return "it was installed for a new cluster, but one exists: to join that, run `kvorum install member` again"
        else:
            (cluster_id,) = urls_by_cluster
            return (yield from self._join(cluster_id, statuses, failures))
        return "it is starting"

    def _unlisted_cluster(self) -> str:
        """Describes a running cluster that counts this address as a member; empty if none is known."""
        cluster_id = self._calling_cluster[0]
        if cluster_id in (0, self._candidate().agreed_cluster_id):
            return ""
        return f"a member of cluster {cluster_id:x} connects to this address; add that member to --join, or stop it"

    def _join(self, cluster_id: int, statuses: Statuses, failures: str) -> Steps[str]:
        candidate = self._candidate()
        for status in statuses.values():
            # An operator has added this member as the second voter, so there is no leader until it starts. Taking that
            # ID is safe: both voters store every committed entry, and no third one could win its forgotten vote.
            if status.lacks_second_voter and (added := self._added_member(status)) and not added.isLearner:
                self._start(MemberIdentity(added.ID, cluster_id, False, _initial_members(status.members)))
                return "it is starting"
        if obstacle := (yield from _check_leader_urls(statuses)):
            response = JoinResponse(reason=obstacle)
        else:
            response = yield from _request_leader(self._request(cluster_id, candidate.id), statuses, failures)
        if self.identity is None and response.result == JoinResponse.START:
            self._start(MemberIdentity(candidate.id, cluster_id, False, _initial_members(response.members)))
        elif self.identity is None and response.result == JoinResponse.NEW_ID:
            self._state = self._new_candidate()
        return f"it has no data, and cannot join cluster {cluster_id:x} yet: {response.reason}"

    def _added_member(self, status: JoinStatus) -> Member | None:
        """The member that an operator has added with this one's peer URL, if that has never started."""
        urls = set(self._settings.peer_urls)
        unstarted = (member for member in status.members if member.ID in status.unstarted)
        return next((member for member in unstarted if not urls.isdisjoint(member.peerURLs)), None)

    def _request(self, cluster_id: int, member_id: int) -> JoinRequest:
        return JoinRequest(
            cluster_id=cluster_id,
            id=member_id,
            instance=self._instance,
            name=self._settings.name,
            peer_urls=self._settings.peer_urls,
            capabilities=sorted(THIS_RELEASE.capabilities),
            quota_flag=self._settings.quota_flag,
        )

    def _report(self, method: str, text: str, cluster_id: int, member_id: int) -> None:
        self._log.report(method, text, cluster_id, member_id, self._settings.peer_urls)

    # creating a cluster

    def _candidate(self) -> Candidate:
        if self.identity is not None:
            raise retryable("the member is starting")
        if isinstance(self._state, UnknownData):
            raise rejection(self._state.reason)
        if not isinstance(self._state, Candidate):
            raise rejection(f"{self._settings.name} has data of cluster {self._state.identity.cluster_id:x}")
        return self._state

    def agreed_to(self, cluster_id: int) -> Candidate:
        """Returns this member's agreement. Raises ApiError unless it is to that cluster."""
        candidate = self._candidate()
        if not candidate.agreed or candidate.agreed_cluster_id != cluster_id:
            raise rejection(f"the member has not agreed to cluster {cluster_id:x}")
        return candidate

    def _lacks_staged_store(self, candidate: Candidate) -> bool:
        return bool(candidate.restore) and not self._disk.is_staged(candidate.agreed_cluster_id)

    def init(self) -> Steps[InitResponse]:
        """Coordinates `cluster init`."""
        candidates = yield from self.query_candidates()
        cluster, _ = yield from agree_all(candidates)
        yield from commit_all(cluster)
        return cluster

    def query_candidates(self, *, is_from_etcd: bool = False) -> Steps[list[JoinStatus]]:
        """Returns the statuses of the listed members, sorted by ID. Raises ApiError unless all may create a cluster.

        It calls itself like any other member, which also checks its own address.
        """
        self._candidate()
        listed_urls = self._settings.listed_urls
        known = self._settings.known
        if unlisted_urls := sorted(set(known.urls).difference(listed_urls)):
            for url, status in (yield from _query(unlisted_urls))[0].items():
                if status.cluster_id == known.cluster_id:
                    raise rejection(f"the member at {url} has data of cluster {status.cluster_id:x}")
        statuses, failures = yield from _query(listed_urls)
        self._check_init(statuses, failures)
        for status in statuses.values():
            if status.replaces_etcd and not is_from_etcd:
                raise rejection(f"{status.name} {from_etcd.NEEDS_FROM_ETCD}")
        return sorted(statuses.values(), key=lambda status: status.id)

    def _check_init(self, statuses: Statuses, failures: str) -> None:
        candidate = self._candidate()
        listed_urls = self._settings.listed_urls
        for url, status in statuses.items():
            if status.cluster_id and status.cluster_id == candidate.agreed_cluster_id:
                raise retryable("the cluster is starting")
            if status.cluster_id:
                raise rejection(f"the member at {url} has data of cluster {status.cluster_id:x}")
            if tuple(status.listed_urls) != listed_urls:
                raise rejection(
                    f"the --join lists differ: {self._settings.name} has {', '.join(listed_urls)}, "
                    f"and {status.name} has {', '.join(status.listed_urls)}"
                )
        if reason := self._unlisted_cluster():
            raise retryable(reason)  # that member may be about to stop
        if failures:
            raise retryable(f"{MEMBERS_MUST_RESPOND}{failures}")
        if candidate.id not in [status.id for status in statuses.values()]:
            raise rejection(f"{self._settings.name} is not in its own --join list")
        if not all(status.peer_urls for status in statuses.values()):
            raise rejection("a listed member has no peer URL")
        for what, values in (
            ("ID", [f"{status.id:x}" for status in statuses.values()]),
            ("name", [status.name for status in statuses.values()]),
            ("peer URL", [url for status in statuses.values() for url in status.peer_urls]),
        ):
            if repeated := sorted({value for value in values if values.count(value) > 1}):
                raise rejection(f"two entries of --join lead to members with the {what} {repeated[0]}")

    def agree(self, request: AgreeRequest) -> JoinStatus:
        candidate = self._candidate()
        if reason := self._unlisted_cluster():
            raise retryable(reason)
        try:
            plan = RestorePlan.FromString(request.restore)
            members = _initial_members(request.members)
            for url in (url for member in members for url in member.peer_urls):
                parse_url(url)
        except DecodeError:
            raise rejection("the proposal has an invalid plan") from None
        except ValueError as error:
            raise rejection(f"the proposal has an invalid member: {error}") from None
        read_copy = self._settings.read_etcd_copy
        if read_copy and not from_etcd.covers(plan, read_copy()):
            raise rejection("the proposal may lack writes of the etcd that this member replaces")
        own = InitialMember(candidate.id, self._settings.name, tuple(sorted(self._settings.peer_urls)))
        distinct_ids = {member.id for member in members} - {0}
        if own not in members or not len(members) == len(distinct_ids) == len(self._settings.listed_urls):
            raise rejection("the proposal does not match this member and its --join list")
        if (members, request.restore) != (candidate.agreed, candidate.restore):
            if request.previous_cluster_id != candidate.agreed_cluster_id:
                raise rejection("the member has agreed to another proposal meanwhile")
            agreed = candidate._replace(agreed=members, restore=request.restore)
            self._disk.save_candidate(agreed)
            self._state = agreed
        return self.status()

    def withdraw(self) -> JoinStatus:
        """Voids the member's agreement for good, unless it has committed. An abort of `--from-etcd` requests this."""
        if self.identity is None and isinstance(self._state, Candidate) and self._settings.read_etcd_copy:
            self._state = self._new_candidate()
        return self.status()

    def commit(self, request: CommitRequest) -> JoinStatus:
        if self.identity is None or self.identity.cluster_id != request.cluster_id:
            candidate = self.agreed_to(request.cluster_id)
            if self._lacks_staged_store(candidate):
                raise rejection("the member has not restored the snapshot")
            self._start(MemberIdentity(candidate.id, request.cluster_id, True, candidate.agreed))
            self._report("join.Init", "created a cluster with the listed members", request.cluster_id, candidate.id)
        return self.status()


def agree_all(candidates: Sequence[JoinStatus], restore: bytes = b"") -> Steps[tuple[InitResponse, list[JoinStatus]]]:
    """The first phase: has the candidates agree to a cluster. Returns that, and their new statuses."""
    members = [Member(ID=status.id, name=status.name, peerURLs=status.peer_urls) for status in candidates]
    cluster_id = ids.cluster_id((member.ID for member in members), restore)
    responses = yield [
        Call(
            status.peer_urls[0],
            JOIN_AGREE,
            AgreeRequest(members=members, previous_cluster_id=status.agreed_cluster_id, restore=restore),
        )
        for status in candidates
    ]
    for member, response in zip(members, responses, strict=True):
        if isinstance(response, str) or (response.id, response.agreed_cluster_id) != (member.ID, cluster_id):
            error = response if isinstance(response, str) else "another member has responded"
            raise retryable(f"{member.name} has not agreed at {member.peerURLs[0]}: {error}")
    return InitResponse(cluster_id=cluster_id, members=members), responses


def commit_all(cluster: InitResponse) -> Steps[None]:
    """The second phase. One commit suffices, because the other members will see the cluster running."""
    request = CommitRequest(cluster_id=cluster.cluster_id)
    responses = yield [Call(member.peerURLs[0], JOIN_COMMIT, request) for member in cluster.members]
    if all(isinstance(response, str) for response in responses):
        raise retryable(f"no member has confirmed the new cluster: {responses[0]}")


def _query(urls: Sequence[str]) -> Steps[tuple[Statuses, str]]:
    """The statuses of those that respond, and the errors of the others as the end of a sentence."""
    responses = dict(zip(urls, (yield [Call(url, JOIN_STATUS, JoinStatusRequest()) for url in urls]), strict=True))
    failures = "".join(f"; {url}: {error}" for url, error in responses.items() if isinstance(error, str))
    return {url: status for url, status in responses.items() if not isinstance(status, str)}, failures


def _query_remaining_voter(member_id: int, statuses: Statuses) -> Steps[Statuses]:
    """A single voter's learners cannot confirm a removal, and that voter need not be listed."""
    unconfirmed = {url: status for url, status in statuses.items() if member_id in status.still_needed}
    urls = sorted(set(_leader_urls(unconfirmed)).difference(statuses))
    return (yield from _query(urls))[0] if urls else {}


def _leader_urls(statuses: Statuses) -> list[str]:
    """The leader need not be listed: the other members know its URLs."""
    urls = [url for url, status in statuses.items() if status.leader == status.id]
    for status in statuses.values():
        urls += [url for member in status.members if member.ID == status.leader for url in member.peerURLs]
    return urls


def _request_leader(request: JoinRequest, statuses: Statuses, failures: str) -> Steps[JoinResponse]:
    if not (urls := _leader_urls(statuses)):
        text = "the cluster has no leader; start its other members or, if they are lost, recover from quorum loss"
        return JoinResponse(reason=text + failures)
    response: JoinResponse | str
    (response,) = yield [Call(urls[0], JOIN_REQUEST, request)]
    return JoinResponse(reason=f"the leader at {urls[0]}: {response}") if isinstance(response, str) else response


def _check_leader_urls(statuses: Statuses) -> Steps[str]:
    """A new member responds to the leader at its registered URLs, which a restore may have got wrong."""
    for status in statuses.values():
        for member in status.members:
            if member.ID == status.id == status.leader and set(member.peerURLs).isdisjoint(status.peer_urls):
                owners, _ = yield from _query(member.peerURLs)
                if all(owner.id != member.ID for owner in owners.values()):
                    return (
                        f"the leader's registered peer URL {', '.join(member.peerURLs)} does not reach it, and it "
                        f"advertises {', '.join(status.peer_urls)}; {update_hint(member.ID, status.peer_urls)}"
                    )
    return ""


def _address_advice(state: OtherAddress, own_urls: Sequence[str], running: Sequence[JoinStatus]) -> str:
    member_id = state.identity.member_id
    for other in _initial_members(running[0].members) if running else state.identity.members:
        if other.id != member_id and not set(own_urls).isdisjoint(other.peer_urls):
            return f"this address belongs to member {other.id:x}, so mount each volume on its own machine"
    update = update_hint(member_id, own_urls)
    if not any(status.leader for status in running):
        update = (
            f"restore the quorum or else start one member with --force-new-cluster, then {update}, "
            "then restart without that flag"
        )
    if {parse_url(url).host for url in own_urls} & {parse_url(url).host for url in state.registered_urls}:
        return f"it advertises {', '.join(own_urls)}: after a restore, repeat that with such URLs; otherwise {update}"
    return f"if the disk is a copy, empty the data directory; if the member has moved, {update}"


def _unconfirmed_removal_advice(state: OtherAddress, unconfirmed: Sequence[JoinStatus]) -> str:
    # The disk may be an outdated copy. Its vote is harmless only if the other voter has every committed entry.
    if any(sum(not member.isLearner for member in status.members) != 1 for status in unconfirmed):
        return "check that the voters are running and have disk space"
    return (
        "check that the remaining voter is running and has disk space; only if that voter still cannot become leader, "
        f"start this member at its previous peer URL {', '.join(state.registered_urls)}"
    )


def _describe_problem(old: OldData) -> str:
    if old.is_copy:
        return f"{old.damage}: empty the data directory to join as a new member"
    return f"its data is damaged ({old.damage})" if old.damage else "it was removed from the cluster"


def _confirms_removal(member_id: int, status: JoinStatus) -> bool:
    """Whether the member may give up its vote for good."""
    return member_id in status.removed and member_id not in status.still_needed


def _has_used(member_id: int, status: JoinStatus) -> bool:
    has_started = any(member.ID == member_id and member.clientURLs for member in status.members)
    return has_started or member_id in status.removed


def _initial_members(members: Iterable[Member]) -> tuple[InitialMember, ...]:
    return tuple(sorted(InitialMember(member.ID, member.name, tuple(sorted(member.peerURLs))) for member in members))


def rejection(text: str) -> ApiError:
    return ApiError(Status(Code.FAILED_PRECONDITION, f"kvorum: {text}"))


def retryable(text: str) -> ApiError:
    return ApiError(Status(Code.UNAVAILABLE, f"kvorum: {text}"))
