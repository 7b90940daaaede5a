"""Recounts the watch state of a proxy worker from its subscribers, and compares that with its counters and indexes."""

from collections import defaultdict
from collections.abc import Sequence

from kvorum.proxy.watch.cohort import CohortPhase, count_of, fields_of
from kvorum.proxy.watch.hub import WatchHub
from kvorum.proxy.watch.requests import RequestKind
from kvorum.proxy.watch.states import Authorization, UpstreamState
from kvorum.proxy.watch.stream import WatchStream


def check_invariants(hubs: Sequence[WatchHub]) -> None:
    """Takes all hubs of a worker, between two callbacks of its event loop."""
    buffered_bytes = sum(
        _check_hub(hub) for hub in hubs if hub.subscribers or hub.groups or hub.sessions or hub.watches
    )
    assert buffered_bytes == hubs[0].pools.events.size_bytes


def _check_hub(hub) -> int:
    """Returns the bytes of its buffered events."""
    requests, cohorts = defaultdict(list), defaultdict(set)
    for queue in hub.queues.values():
        for request in (*queue._batch, *queue._requests):
            requests[request.stream].append(request)
            requests[request.group].append(request)
    watches = 0
    for subscriber in hub.subscribers:
        own = set(filter(None, subscriber.watches.values()))
        count = _check_subscriber(subscriber, own, requests[subscriber])
        if type(subscriber) is WatchStream:
            watches += _check_stream(subscriber, count, requests[subscriber])
        for cohort in own:
            cohorts[cohort.group].add(cohort)
    assert hub.watches == watches
    assert all(hub.groups.get(group.spec) is group for group in (*cohorts, *hub._retained))
    further = [(spec, group) for spec, groups in hub._further_groups.items() for group in groups]
    assert set(further) == {(spec._replace(part=0), group) for spec, group in hub.groups.items() if spec.part}
    assert all(hub._further_groups.values())
    upstreams, buffers = set(), []
    for group in hub.groups.values():
        _check_group(group, cohorts[group], len(requests[group]))
        upstreams.add(group.upstream)
        buffers.append(group.buffer)
        for cohort in group.behind.values():
            upstreams.add(cohort.upstream)
            buffers.append(cohort.history)
    assert upstreams - {None} == {watch for session in hub.sessions.values() for watch in session.stream.watches}
    for session in hub.sessions.values():
        _check_session(session)
    return sum(map(_check_buffer, filter(None, buffers)))


def _check_subscriber(subscriber, cohorts, requests) -> int:
    """Returns the number of its watches that are in a cohort."""
    listed = [(field, cohort) for cohort in cohorts for field in fields_of(cohort.members[subscriber])]
    assert set(listed) == {item for item in subscriber.watches.items() if item[1]}
    parked = [cohort for cohort in cohorts if cohort.phase is CohortPhase.PARKED]
    assert len(parked) == len(subscriber.parked_cohorts)
    for cohort in parked:
        assert subscriber.parked_cohorts[cohort.spec, cohort.next_revision] is cohort and len(cohort.members) == 1
        checks = sum(request.cohort is cohort for request in requests)
        assert checks == (cohort.authorization is Authorization.CHECKING)
    return len(listed)


def _check_stream(stream, joined: int, requests) -> int:
    """Returns the number of watches for which it is charged."""
    assert not stream.is_closed
    creates = {item.id_field: item for item in requests if item.kind is RequestKind.CREATE and not item.is_canceled}
    assert stream.pending_creates == creates
    assert (stream._pending, stream._pending_bytes) == (len(requests), sum(item.size_bytes for item in requests))
    assert stream._watch_count == joined + len(creates)
    assert stream._resume_from.keys() <= stream.watches.keys()
    if stream._is_half_closed:
        assert joined or requests or stream._delayed or stream._relay or stream._held_requests
    return stream._watch_count


def _check_group(group, cohorts, requests: int) -> None:
    parked = {cohort for cohort in cohorts if cohort.phase is CohortPhase.PARKED}
    joined = {group.live, *group.future.values(), *group.behind.values()}
    assert joined == (cohorts - parked) | {group.live}
    watches = 0
    for cohort in joined | parked:
        assert cohort.size == sum(map(count_of, cohort.members.values()))
        for stream, ids in cohort.members.items():
            assert stream.watches.get(fields_of(ids)[0]) is cohort
        assert cohort in parked or cohort.authorization is Authorization.VALID
        watches += cohort.size
    assert group._users == watches + requests
    assert group._is_retained == (group in group.hub._retained)
    assert group._holds == len(parked) + requests + group._is_retained
    assert group._authorized.keys() == {cohort for cohort in parked if cohort.authorization is Authorization.VALID}
    assert group._holds or not group.buffer._batches
    assert group.buffer.floor <= group.position
    if group.upstream is None:  # then only suspects remain, until their verdict
        assert all(stream in group.suspects for item in (group.live, *group.future.values()) for stream in item.members)
    for start, cohort in group.future.items():
        assert cohort.next_revision == start > group.position + 1 and start in group._starts
    for key, cohort in group.behind.items():
        assert key == (cohort.next_revision, cohort.is_resumed) and cohort.upstream.cohort is cohort
    for stream, fields in group.progress_watches.items():
        assert fields and fields.keys() <= stream.watches.keys()


def _check_session(session) -> None:
    stream = session.stream
    assert stream.by_id == {
        watch.watch_id: watch for watch in stream.watches if watch.state is not UpstreamState.QUEUED
    }
    for watch in stream.watches:
        assert watch.key == session.key and watch.state is not UpstreamState.CLOSED
        assert (watch.state is UpstreamState.CREATING) == (stream._pending_creates.get(watch.watch_id) is watch)
        if watch.state is UpstreamState.QUEUED and stream.is_open:
            assert watch in stream._queue or watch in (stream._held or ())


def _check_buffer(buffer) -> int:
    """Returns its bytes."""
    last, size_bytes = buffer.floor, 0
    for batch in buffer._batches:
        assert last < batch.first <= batch.last
        last, size_bytes = batch.last, size_bytes + batch.size_bytes
    assert buffer._size_bytes == size_bytes
    return size_bytes
