"""The state that all watches of one keyspace share in a proxy worker, whatever their callers' credentials."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable
from functools import cached_property, partial
from itertools import batched, count
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.tenancy.time_slices import Steps, TimeShare
from kvorum.base.timers import CallLater, CallSoon, Timer
from kvorum.base.upstream.interfaces import Transport
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.interceptors import split_watch_stream
from kvorum.base.wire.peer import Peer
from kvorum.errors import ApiError, Code, Status
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.forward.terms import TermTracker
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.watch.access import AccessReview
from kvorum.proxy.watch.fan_out import BurstDetector
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.requests import QueuedRequest, RequestQueue
from kvorum.proxy.watch.retirement import retire
from kvorum.proxy.watch.session import LEADER_SESSION, WatchSession
from kvorum.proxy.watch.shards import Shards
from kvorum.proxy.watch.spec import Spec
from kvorum.proxy.watch.stream import WatchStream
from kvorum.proxy.watch.upstream_stream import Purpose, SessionKey, UpstreamWatch
from kvorum.proxy.watch.versions import MemberVersion
from kvorum.server.watch.stream import STEP_WATCHES

if TYPE_CHECKING:
    from kvorum.proxy.watch.cohort import CohortMember

RETAIN_S: Final = 15.0
"""A group buffers its events for once to twice this time after a create, because creates come in storms."""

RETIRE_BATCH_S: Final = 0.1
"""Streams that retire within this time share a progress request, whose response visits all upstream watches."""

RESTORED: Final = Status(Code.UNAVAILABLE, "the cluster was restored to an earlier revision; open a new stream")

MAX_SESSIONS: Final = 256
"""With so many upstream streams, as in a reconnect storm, further catch-ups share one. Busy watches do so at half."""

MAX_SESSION_WATCHES: Final = 2048
"""Further watches get another upstream stream. A member pauses, resumes and probes all watches of one in a step."""

MAX_GROUP_WATCHES: Final = 1024
"""A tenant's further watches of a range get another group. An event is queued for a group's watches in one step,
which takes 2 to 15 us for each. Smaller groups would cost more, because each reads and buffers the history."""


def _for_each[T](items: list[T], action: Callable[[T], None]) -> Steps:
    for part in batched(items, STEP_WATCHES, strict=False):
        for item in part:
            action(item)
        yield


def _by_size(streams: list[WatchStream]) -> list[list[WatchStream]]:
    """The small streams and the large ones, if any. They retire apart, so that the small ones end sooner."""
    small = [stream for stream in streams if len(stream.watches) <= STEP_WATCHES]
    large = [stream for stream in streams if len(stream.watches) > STEP_WATCHES]
    return [part for part in (small, large) if part]


class WatchHub:
    def __init__(
        self,
        upstream: Transport,
        pools: Pools,
        call_soon: CallSoon,
        call_later: CallLater,
        now: Callable[[], float],
        time_share: TimeShare,
        *,
        is_named_keyspace: bool = False,
    ) -> None:
        """`time_share` runs the work that grows with the number of watches."""
        self._is_named_keyspace = is_named_keyspace
        self.time_share = time_share
        self.upstream = upstream
        self.pools = pools
        self.call_soon = call_soon
        self.call_later = call_later
        self.now = now
        self.bursts = BurstDetector(call_soon)
        self.terms = TermTracker()
        self.version = MemberVersion(upstream, now)
        self.access = AccessReview(upstream, pools, call_soon, call_later)
        self.header = b""
        """The header from the last successful check; empty before the first."""
        self.progress_revision = 0
        """The highest revision that an upstream stream has reported since there was no upstream watch."""
        self.endpoint_changes = 0
        self.stop_status: Status | None = None
        """Set while `stop` removes the watches. No stream to a member is open then, and none of a client opens."""
        self._is_exiting = False
        self.groups: dict[Spec, Group] = {}
        self._further_groups: dict[Spec, list[Group]] = {}
        """By the spec of the first group, which was full."""
        self._parts = count(1)
        self.sessions: dict[SessionKey, WatchSession] = {}
        self._shards: dict[SessionKey, Shards] = {}
        """By the key of the first shard."""
        self.queues: dict[Fields, RequestQueue] = {}
        self.subscribers: dict[CohortMember, None] = {}
        """Client streams, and the observers of shared lists."""
        self._leader_streams: dict[WatchStream, None] = {}
        self._retiring: list[WatchStream] = []
        self._namespaces: dict[bytes, Namespace] = {}
        self.survey_shares = defaultdict[Namespace | None, TimeShare](time_share.sibling)
        """A tenant's events wait during its surveys (`progress.py`), which therefore wait for no other work."""
        self.prefix_shares: dict[Namespace | None, TimeShare] = {}
        """The time in which each prefix tenant's upstream messages are handled."""
        self._resuming: dict[CohortMember, None] = {}
        self._retained: dict[Group, bool] = {}
        """With whether the group has had a create since the last sweep."""
        self._sweep_timer: Timer | None = None
        self.watches = 0
        self.events_coalesced = 0
        """Events delivered to clients without another copy from the member."""

    @cached_property
    def response_share(self) -> TimeShare:
        """The time for the responses to creates and cancels, which must not wait for a large stream's removal."""
        return self.time_share.sibling()

    @property
    def upstream_watches(self) -> int:
        return sum(len(session.stream.watches) for session in self.sessions.values())

    def metrics(self) -> dict[str, int]:
        """The number of upstream watches, and the watches and events that coalescing saves."""
        upstream_watches = self.upstream_watches
        return {
            "etcd_grpc_proxy_watchers_coalescing_total": max(0, self.watches - upstream_watches),
            "etcd_grpc_proxy_events_coalescing_total": self.events_coalesced,
            "kvorum_grpc_proxy_upstream_watches": upstream_watches,
        }

    def namespace(self, prefix: bytes) -> Namespace | None:
        """Interns namespaces, so that watches in the same one can be coalesced."""
        if not prefix:
            return None
        namespace = self._namespaces.get(prefix)
        if namespace is None:
            namespace = self._namespaces[prefix] = Namespace(prefix)
        return namespace

    def run_for_each[T](self, items: list[T], action: Callable[[T], None]) -> None:
        """Runs the action for each item, in steps after earlier work."""
        self.time_share.run(_for_each(items, action))

    # Subscribers.

    def open_stream(self, resolve: Callable[[Peer, Head], Caller], wire: Any, head: Head) -> WatchStream | None:
        if self.stop_status is not None:
            wire.end(*self.stop_status)
            return None
        try:
            caller = resolve(wire.peer, head)
        except ApiError as error:
            wire.end(*error.status)
            return None
        wire, on_watch = split_watch_stream(wire)
        stream = WatchStream(self, wire, caller.metadata, self.namespace(caller.prefix), caller.tenant)
        stream.set_token(caller.relayed_token)
        stream.on_watch = on_watch
        if next(iter(head.metadata.get("hasleader", ())), "") == "true":  # only the first value counts (WP13)
            self._leader_streams[stream] = None
            self._session(LEADER_SESSION)
        return stream

    def remove_stream(self, stream: WatchStream) -> None:
        del self.subscribers[stream]
        if stream in self._leader_streams:
            del self._leader_streams[stream]
            if not self._leader_streams:
                self._close_session(self.sessions.pop(LEADER_SESSION))

    def resume_later(self, subscriber: CohortMember) -> None:
        """Resumes its parked watches once, however many groups have parked them by then."""
        if not self._resuming:
            self.time_share.defer(self._resume_subscribers)
        self._resuming[subscriber] = None

    def _resume_subscribers(self) -> None:
        subscribers, self._resuming = self._resuming, {}
        self.time_share.run(map(methodcaller("resume"), subscribers))

    def enqueue(self, request: QueuedRequest) -> None:
        metadata = request.stream.metadata
        queue = self.queues.get(metadata)
        if queue is None:
            queue = self.queues[metadata] = RequestQueue(self, metadata)
        queue.add(request)

    def on_leader_lost(self, status: Status) -> None:
        self.time_share.run(map(methodcaller("end", *status), list(self._leader_streams)))

    def on_restored(self, lost_revision: int) -> None:
        """The cluster is below a revision that it had reached. Only the first report has an effect."""
        if self.progress_revision >= lost_revision or any(
            group.position >= lost_revision for group in self.groups.values()
        ):
            self.stop(RESTORED)

    def retire_soon(self, stream: WatchStream, status: Status) -> None:
        if not self._retiring:
            self.call_later(RETIRE_BATCH_S, partial(self._retire_batch, status))
        self._retiring.append(stream)

    def _retire_batch(self, status: Status) -> None:
        streams, self._retiring = self._retiring, []
        self._retire(streams, status)

    def retire_all(self, status: Status) -> None:
        """Closes the clients' streams shortly, because the worker exits."""
        self._is_exiting = True
        self._retire(self._client_streams(), status)

    def _retire(self, streams: list[WatchStream], status: Status) -> None:
        for part in _by_size(streams):
            share = self.time_share.sibling()
            share.run(retire(self, part, status, share))

    def _client_streams(self) -> list[WatchStream]:
        return [subscriber for subscriber in self.subscribers if isinstance(subscriber, WatchStream)]

    def stop(self, status: Status, *, has_moved: bool = False) -> None:
        """Closes all subscribers, in steps. Later ones get new groups and sessions.

        No event arrives after this call. After a move of the keyspace, the clients get their watches' progress."""
        if self.stop_status is not None:
            return
        self.stop_status = status
        for session in self.sessions.values():
            session.stream.close()
        for observer in [subscriber for subscriber in self.subscribers if not isinstance(subscriber, WatchStream)]:
            observer.end(*status)
        self.time_share.sibling().run(self._stop_steps(status, has_moved=has_moved))

    def _stop_steps(self, status: Status, *, has_moved: bool) -> Steps:
        """Removes all watches, groups and sessions, and only then ends the streams, whose clients reconnect at once.

        After a move, they end earlier, because their clients get another hub."""
        if has_moved:
            for part in _by_size(self._client_streams()):
                yield from retire(self, part, status, self.time_share.sibling())
        streams = self._client_streams()
        for stream in streams:
            yield from stream.detach()
        yield from _for_each(list(self.groups.values()), self.drop)
        for session in list(self.sessions.values()):
            self.close_if_unused(session)
        self.stop_status = None
        for stream in streams:
            stream.wire.end(*status)
            yield

    def reconnect(self) -> None:
        """Moves the upstream streams to the new active endpoint."""
        self.version.reset()
        self.endpoint_changes += 1
        self.run_for_each(list(self.groups.values()), Group.begin_auth_round)
        for session in list(self.sessions.values()):
            session.reconnect()

    # Groups.

    def acquire_group(self, spec: Spec, tenant: Hashable | None) -> Group:
        """Finds or creates the group for a tenant's spec. The caller must `release` it."""
        is_prefix_tenant = tenant is not None and spec.namespace is not None and not self._is_named_keyspace
        if is_prefix_tenant and spec.namespace not in self.prefix_shares:
            self.prefix_shares[spec.namespace] = self.time_share.sibling()
        group = self.groups.get(spec)
        if group is None:
            group = self._add_group(spec, tenant)
        elif self.is_full(group):
            group = self._further_group(spec, tenant)
        group.acquire()
        return group

    def is_full(self, group: Group) -> bool:
        if group.size < MAX_GROUP_WATCHES:
            return False
        return self._is_named_keyspace or group.spec.namespace in self.prefix_shares

    def _further_group(self, spec: Spec, tenant: Hashable | None) -> Group:
        """Finds or creates a group for a spec whose first group is full. The newest is the most likely to have room."""
        groups = self._further_groups.setdefault(spec, [])
        for group in reversed(groups):
            if not self.is_full(group):
                return group
        further_spec = spec._replace(part=next(self._parts))
        group = self._add_group(further_spec, tenant)
        groups.append(group)
        return group

    def _add_group(self, spec: Spec, tenant: Hashable | None) -> Group:
        group = self.groups[spec] = Group(self, spec, self.pools.events.share_of(tenant))
        return group

    def drop_unused(self, groups: list[Group]) -> None:
        """`Group.drop_if_unused` for each, in steps, because each may cancel its upstream watch."""
        self.time_share.run(map(Group.drop_if_unused, groups))

    def drop(self, group: Group) -> None:
        """Removes a group and cancels its upstream watch. A worker that exits skips that, to finish in time."""
        if self.groups.get(group.spec) is group and not self._is_exiting:
            del self.groups[group.spec]
            if group.spec.part:
                self._remove_further_group(group)
            self._retained.pop(group, None)
            self._stop_sweeps_if_idle()
            group.dispose()

    def _remove_further_group(self, group: Group) -> None:
        first = group.spec._replace(part=0)
        self._further_groups[first].remove(group)
        if not self._further_groups[first]:
            del self._further_groups[first]

    def retain(self, group: Group) -> None:
        """Calls `end_retention` once the group has had no create for a while."""
        self._retained[group] = True
        if self._sweep_timer is None:
            self._sweep_timer = self.call_later(RETAIN_S, self._sweep)

    def end_retention(self, group: Group) -> None:
        """Lets the group free its buffer, if it is retained."""
        if group in self._retained:
            del self._retained[group]
            group.end_retention()

    def _sweep(self) -> None:
        self._sweep_timer = self.call_later(RETAIN_S, self._sweep)
        self.time_share.run(self._sweep_steps())

    def _sweep_steps(self) -> Steps:
        for group in list(self._retained):
            if self._retained.get(group):
                self._retained[group] = False
            else:
                self.end_retention(group)
            yield
        self._stop_sweeps_if_idle()

    def _stop_sweeps_if_idle(self) -> None:
        if not self._retained and self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None

    def count_events(self, events: int, watches: int) -> None:
        if watches > 1:
            self.events_coalesced += events * (watches - 1)

    # Upstream watches.

    def session_key(self, credentials: Fields, spec: Spec, purpose: Purpose, owner: object = None) -> SessionKey:
        """Selects the stream of a new upstream watch. `owner` gets a stream of its own, and so do the watches beyond
        a full one, unless that could use up the member's --max-concurrent-streams."""
        key, sessions = SessionKey(credentials, spec.namespace, purpose, owner), self.sessions
        if owner is not None and key not in sessions:
            max_sessions = MAX_SESSIONS // 2 if purpose is Purpose.BUSY else MAX_SESSIONS
            if len(sessions) >= max_sessions or not self._has_spare_streams():
                key = key._replace(owner=None)
        return self._first_with_capacity(key)

    def _first_with_capacity(self, key: SessionKey) -> SessionKey:
        """The first shard from this one on that is not full. It reuses the session's own key object, for
        `Survey`.

        etcd gets no further shards. It serves each stream on its own, so while keys are written, their progress
        responses rarely have one revision."""
        session = self.sessions.get(key)
        if session is None:
            return key
        while len(session.stream.watches) >= MAX_SESSION_WATCHES:
            following = self.sessions.get(session.next_shard)
            if following is None:
                return session.next_shard if self.version.is_kvorum and self._has_spare_streams() else session.key
            session = following
        return session.key

    def _has_spare_streams(self) -> bool:
        return any(session.stream.has_spare_streams for session in self.sessions.values())

    def open_upstream(self, watch: UpstreamWatch) -> UpstreamWatch:
        if not self.sessions:
            self.version.reset()  # no stream would have shown a restart of the member
        self._session(watch.key).create(watch)
        return watch

    def close_upstream(self, watch: UpstreamWatch) -> None:
        session = self.sessions[watch.key]
        session.stream.cancel(watch)
        if not session.stream.watches:
            self.call_soon(partial(self.close_if_unused, session))  # its stream may be dispatching a response

    def close_if_unused(self, session: WatchSession) -> None:
        if self.sessions.get(session.key) is session and not session.stream.watches:
            del self.sessions[session.key]
            if self.sessions.keys() <= {LEADER_SESSION}:
                self.progress_revision = 0
            self._close_session(session)

    def _close_session(self, session: WatchSession) -> None:
        if session.shards is not None and len(session.shards.sessions) == 1:
            del self._shards[session.key._replace(shard=0)]
        session.close()

    def _session(self, key: SessionKey) -> WatchSession:
        session = self.sessions.get(key)
        if session is None:
            shards = None
            if key.purpose is Purpose.SHARED:
                shards = self._shards.setdefault(key._replace(shard=0), Shards(self.call_soon, self.call_later))
            session = self.sessions[key] = WatchSession(self, key, shards)
        return session
