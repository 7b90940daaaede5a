"""Two servers in lockstep: each step goes to both, and their responses must be equal.

Nearly every response contains a revision, so both stores receive the same calls from the start, across all examples;
only reads may go to one server. An example starts with a reset sent to both: revoke all leases, delete all keys,
compact. Steps give revisions relative to the current and the compacted one, so an example does not depend on earlier
ones and can be shrunk and replayed. After a mismatch the stores may have diverged, so the next example starts on two
new servers.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol

from google.protobuf.message import Message

from kvorum.errors import ApiError, Status
from kvorum.pb.rpc_pb2 import (
    AuthUserChangePasswordResponse,
    CompactionRequest,
    DeleteRangeRequest,
    HashKVRequest,
    HashKVResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
)
from loadtest.harness.launcher import Kind
from tests.calls import KeepAliveStream, WatchStream
from tests.differential import exceptions
from tests.differential.round_robin import RoundRobinApi
from tests.differential.steps import STREAMS, Cancel, KeepAlive, Progress, RequestTemplate, Step, Watch
from tests.differential.watching import Watcher, group_by_watcher
from tests.servers import SUBJECT

NOPUT, NODELETE = WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE
BARRIER_VALUE = b"barrier"


class ResponseMismatch(AssertionError):
    """The two servers responded differently to one step."""


@dataclass
class WatchStreamPair:
    """One watch stream open at both servers, and the creates sent on it."""

    subject: WatchStream
    etcd: WatchStream
    creates: list[WatchCreateRequest] = field(default_factory=list)
    ignored_revisions: list[int] = field(default_factory=list)  # X6: per create, the revision whose events are left out
    canceled: set[int] = field(default_factory=set)  # creates that the client canceled

    def watchers(self) -> tuple[list[Watcher], list[Watcher]]:
        return self.subject_watchers(), group_by_watcher(self.etcd.replies, check_progress=False)

    def subject_watchers(self) -> list[Watcher]:
        return group_by_watcher(self.subject.replies, check_progress=SUBJECT is Kind.KVORUM)

    def wait(self, condition: Callable[[list[Watcher]], bool]) -> None:
        """Until `condition` holds at both."""
        self.subject.wait(lambda _: condition(self.subject_watchers()))
        self.etcd.wait(lambda replies: condition(group_by_watcher(replies, check_progress=False)))

    def active_indexes(self) -> list[int]:
        """Indexes of the create requests whose watchers are active at the server under test."""
        found = self.subject_watchers()
        return [index for index, watcher in enumerate(found) if not watcher.is_rejected and watcher.canceled is None]


class Pair:
    """The two servers, and their current and compacted revisions."""

    def __init__(self, subject: Sequence[str], etcd: Sequence[str]) -> None:
        """Each side is given as the client addresses of its members."""
        self.subject = RoundRobinApi(subject)
        self.etcd = RoundRobinApi(etcd)
        self._has_several_members = len(subject) > 1
        self.revision = 1
        self.compacted = -1
        self.compactions: set[int] = set()
        self.lazily_compacted = False
        self._watch_streams: list[WatchStreamPair | None] = [None] * STREAMS
        self._keep_alive: tuple[KeepAliveStream, KeepAliveStream] | None = None

    def close(self) -> None:
        self.subject.close()
        self.etcd.close()

    def reset(self) -> None:
        """Revokes all leases, deletes all keys and compacts to the current revision."""
        for lease in self.call_both(LeaseLeasesRequest()).leases:
            self.call_both(LeaseRevokeRequest(ID=lease.ID))
        self.call_both(PutRequest(key=b"reset"))
        self.call_both(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        self.call_both(CompactionRequest(revision=self.revision, physical=True))

    def run(self, steps: list[Step]) -> None:
        self.reset()
        try:
            for step in steps:
                self.step(step)
            self.wait_for_watchers(leave_keys=False)
            for stream in filter(None, self._watch_streams):
                self._compare_watchers(stream)
            self._compare_hash(HashKVRequest())
        finally:
            self._close_streams()

    def step(self, step: Step) -> None:
        base = {"now": self.revision, "compacted": max(self.compacted, 0)}
        match step:
            case RequestTemplate(kind=kind) if kind is HashKVRequest:
                self._compare_hash(step.resolve(base))
            case RequestTemplate(kind=kind) if kind is CompactionRequest:
                self.wait_for_watchers(leave_keys=True)
                self.call_both(step.resolve(base | {"now": self.revision}))
            case RequestTemplate():
                self.call_both(step.resolve(base))
            case KeepAlive():
                self._compare_keep_alive(step.lease)
            case Watch():
                self._create_watch(self._watch_stream(step.stream), step.create.resolve(base))
            case Cancel():
                self._cancel_watch(self._watch_stream(step.stream), step.watch_id)
            case Progress():
                request = WatchRequest(progress_request=WatchProgressRequest())
                stream = self._watch_stream(step.stream)
                stream.subject.send(request)  # X12, X13, X14: only the subject's progress guarantee is checked

    def call_both(self, request: Message) -> Any:
        """Sends the request to both servers and returns their common outcome, which may be a Status."""
        ours, theirs = self.subject.outcome(request), self.etcd.outcome(request)
        self._track_revisions(request, theirs)
        if isinstance(request, RangeRequest) and SUBJECT is Kind.KVORUM:
            self._compare_range_stream(request, theirs)
        if isinstance(request, TxnRequest) and (ours, theirs) == exceptions.LEASE_BEFORE_KEY:
            return ours
        for outcome in (ours, theirs):
            if not isinstance(outcome, Status):
                normalise(request, outcome)
        if isinstance(ours, LeaseTimeToLiveResponse) and isinstance(theirs, LeaseTimeToLiveResponse):
            if abs(ours.TTL - theirs.TTL) > 1:
                raise ResponseMismatch(f"{request!r}\nsubject:   TTL {ours.TTL}\netcd:      TTL {theirs.TTL}")
            ours.TTL = theirs.TTL  # each server has its own clock
        assert_same(request, ours, theirs)
        return theirs

    def _track_revisions(self, request: Message, outcome: Any) -> None:
        if isinstance(outcome, Status):
            return
        self.revision = max(self.revision, outcome.header.revision)
        if isinstance(request, CompactionRequest):
            self.compacted = request.revision
            self.compactions.add(request.revision)
            # only the member that received the request waits until the rows are gone
            self.lazily_compacted = not request.physical or self._has_several_members

    def _compare_range_stream(self, request: RangeRequest, reply: RangeResponse | Status) -> None:
        """X3: the merged RangeStream of the server under test must equal etcd's Range."""
        filters = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        if request.sort_order or request.sort_target or any(getattr(request, name) for name in filters):
            return
        joined: RangeResponse | Status = RangeResponse()
        try:
            for part in self.subject.stream(request):
                assert isinstance(joined, RangeResponse)
                joined.MergeFrom(part.range_response)
        except ApiError as error:
            joined = error.status
        expected = reply
        if isinstance(joined, RangeResponse) and isinstance(reply, RangeResponse):
            expected = RangeResponse()
            expected.CopyFrom(reply)
            normalise(request, expected)
            normalise(request, joined)
        assert_same(request, joined, expected)

    def _compare_hash(self, request: HashKVRequest) -> None:
        revision = request.revision or self.revision
        if revision in self.compactions:
            return  # X4, X5, Q1: the hash stored at that compaction, for the newest ones also below the last
        if self.lazily_compacted and revision > 0:
            count = self.etcd.outcome(
                RangeRequest(key=b"\0", range_end=b"\0", revision=request.revision, count_only=True)
            )
            if isinstance(count, RangeResponse) and not count.count:
                return  # nothing is kept, so what is hashed depends on how far a compaction is (H5)
        self.call_both(request)

    def _compare_keep_alive(self, lease: int) -> None:
        if self._keep_alive is None:
            self._keep_alive = self.subject.keep_alive(), self.etcd.keep_alive()
        self.subject.catch_up()
        self.etcd.catch_up()
        responses: list[LeaseKeepAliveResponse] = []
        for stream in self._keep_alive:
            seen = len(stream.replies)
            stream.send(LeaseKeepAliveRequest(ID=lease))
            responses.append(stream.wait(lambda replies, seen=seen: replies[seen:])[0])  # type: ignore[misc]
        request = LeaseKeepAliveRequest(ID=lease)
        for response in responses:
            normalise(request, response)
        assert_same(request, *responses)

    def _watch_stream(self, number: int) -> WatchStreamPair:
        stream = self._watch_streams[number]
        if stream is None:
            stream = self._watch_streams[number] = WatchStreamPair(self.subject.watch(), self.etcd.watch())
        self.subject.catch_up()
        self.etcd.catch_up()
        return stream

    def _create_watch(self, stream: WatchStreamPair, create: WatchCreateRequest) -> None:
        create.start_revision = max(create.start_revision, 0)  # etcd accepts a negative one (X9)
        index = len(stream.creates)
        stream.creates.append(create)
        stream.ignored_revisions.append(self.compacted if create.start_revision == self.compacted else 0)
        request = WatchRequest(create_request=create)
        stream.subject.send(request)
        stream.etcd.send(request)
        stream.wait(lambda found: len(found) > index)
        ours, theirs = (found[index] for found in stream.watchers())
        assert_same(create, ours.created, theirs.created)
        if not ours.is_rejected and 0 < create.start_revision < self.compacted:
            stream.wait(lambda found: found[index].canceled is not None)
            # Q4: frees the id for later creates; whether that is answered is left open
            cancel = WatchRequest(cancel_request=WatchCancelRequest(watch_id=ours.created.watch_id))
            stream.subject.send(cancel)
            stream.etcd.send(cancel)

    def _cancel_watch(self, stream: WatchStreamPair, watch_id: int) -> None:
        before = stream.subject_watchers()
        index = next((at for at in stream.active_indexes() if before[at].created.watch_id == watch_id), None)
        request = WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id))
        stream.subject.send(request)
        stream.etcd.send(request)
        if index is not None:
            stream.wait(lambda found: found[index].canceled is not None)
            stream.canceled.add(index)

    def wait_for_watchers(self, *, leave_keys: bool) -> None:
        """Waits until every live watcher at both servers has had all its events, and compares none.

        A put, a delete and (with `leave_keys`) again a put of each watched key: the last of them that a watcher's
        filters let through is the last event it can have.
        """
        streams = [stream for stream in self._watch_streams if stream is not None and stream.active_indexes()]
        keys = sorted({stream.creates[at].key or b"\0" for stream in streams for at in stream.active_indexes()})
        if not keys:
            return
        put = [RequestOp(request_put=PutRequest(key=key, value=BARRIER_VALUE)) for key in keys]
        delete = [RequestOp(request_delete_range=DeleteRangeRequest(key=key)) for key in keys]
        self.call_both(TxnRequest(success=put))
        put_at = self.revision
        self.call_both(TxnRequest(success=delete))
        delete_at = self.revision
        if leave_keys:
            self.call_both(TxnRequest(success=put))
            put_at = self.revision
        for stream in streams:
            for index in stream.active_indexes():
                create = stream.creates[index]
                last = max(
                    0 if NOPUT in create.filters else put_at,
                    0 if NODELETE in create.filters else delete_at,
                )
                if create.start_revision <= last:
                    stream.wait(lambda found, index=index, last=last: found[index].revision >= last)  # type: ignore[misc]

    def _compare_watchers(self, stream: WatchStreamPair) -> None:
        for index, (ours, theirs) in enumerate(zip(*stream.watchers(), strict=True)):
            create, ignored_revision = stream.creates[index], stream.ignored_revisions[index]
            our_events = [
                event for event in ours.events if event.kv.mod_revision != ignored_revision or not ignored_revision
            ]
            their_events = [
                event for event in theirs.events if event.kv.mod_revision != ignored_revision or not ignored_revision
            ]
            if index in stream.canceled:  # W17: what was queued at the cancel may come or not
                shared = min(len(our_events), len(their_events))
                our_events, their_events = our_events[:shared], their_events[:shared]
            if our_events != their_events:
                raise ResponseMismatch(f"events of {create!r}\nsubject:\n{our_events}\netcd:\n{their_events}")
            if (ours.canceled is None) != (theirs.canceled is None):
                raise ResponseMismatch(f"cancel of {create!r}\nsubject: {ours.canceled}\netcd:      {theirs.canceled}")
            if ours.canceled is not None and theirs.canceled is not None:
                assert_same(create, ours.canceled, theirs.canceled)

    def _close_streams(self) -> None:
        for stream in filter(None, self._watch_streams):
            stream.subject.close()
            stream.etcd.close()
        for keep_alive in self._keep_alive or ():
            keep_alive.close()
        self._watch_streams = [None] * STREAMS
        self._keep_alive = None


def normalise(request: Message, reply: Any) -> None:
    """Clears, in place, per-server fields and allowed differences."""
    for name in ("cluster_id", "member_id", "raft_term"):
        reply.header.ClearField(name)
    if isinstance(request, RangeRequest):
        exceptions.normalise_range(request, reply)
    elif isinstance(request, TxnRequest):
        exceptions.normalise_txn(request, reply)
    elif isinstance(reply, AuthUserChangePasswordResponse):
        reply.DiscardUnknownFields()  # A54: kvorum adds a field for a user without a password
    elif isinstance(reply, HashKVResponse):
        exceptions.normalise_hash(reply)
    elif isinstance(reply, LeaseTimeToLiveResponse):
        keys = sorted(reply.keys)
        del reply.keys[:]
        reply.keys.extend(keys)  # L16: a set


def assert_same(request: Message, ours: Any, theirs: Any) -> None:
    if ours != theirs:
        raise ResponseMismatch(f"{type(request).__name__} {request!r}\nsubject:   {ours!r}\netcd:      {theirs!r}")


StartServers = Callable[[], AbstractContextManager[Sequence[str]]]
"""Starts one side and gives the client addresses of its members."""


class Closable(Protocol):
    """Any pair of servers."""

    def close(self) -> None:
        """Ends its connections."""


class PairProvider[P: Closable]:
    """Provides the current pair, or a new one on new servers after a failed example."""

    def __init__(
        self, start_subject: StartServers, start_etcd: StartServers, make: Callable[[Sequence[str], Sequence[str]], P]
    ) -> None:
        self._starts = start_subject, start_etcd
        self._make = make
        self._stack = contextlib.ExitStack()
        self._pair: P | None = None

    @contextlib.contextmanager
    def example(self) -> Iterator[P]:
        if self._pair is None:
            subject, etcd = (self._stack.enter_context(start()) for start in self._starts)
            self._pair = self._make(subject, etcd)
            self._stack.callback(self._pair.close)
        try:
            yield self._pair
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._pair = None
        self._stack.close()
        self._stack = contextlib.ExitStack()
