"""Queries a member for the current and the compacted revision, before the proxy closes watch streams as planned."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import batched
from math import inf
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.base.protocol.methods import TXN, WATCH
from kvorum.base.tenancy.time_slices import Steps, TimeShare
from kvorum.base.upstream.interfaces import Transport
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import Fields
from kvorum.pb.relay_pb2 import WatchExtension
from kvorum.pb.rpc_pb2 import WatchCancelRequest, WatchRequest, WatchResponse
from kvorum.proxy.callers.checks import permission_check_txn
from kvorum.proxy.forward.calls import StreamCallbacks
from kvorum.proxy.watch.cohort import Cohort
from kvorum.proxy.watch.group import Group
from kvorum.proxy.watch.progress import SURVEY_WATCHES, Survey
from kvorum.proxy.watch.session import WatchSession
from kvorum.proxy.watch.spec import Spec, create_message
from kvorum.proxy.watch.stream import WatchStream
from kvorum.proxy.watch.upstream_stream import SessionKey
from kvorum.server.watch.options import NODELETE, NOPUT
from kvorum.server.watch.retirement import STEP_TIMEOUT_S, OnProbed, Probe, Retirement

if TYPE_CHECKING:
    from kvorum.proxy.watch.hub import WatchHub

MAX_PROBED_CALLERS: Final = 3


def retire(hub: WatchHub, streams: list[WatchStream], status: errors.Status, share: TimeShare) -> Steps:
    """Finds the upstream streams of all watches, and requests their progress. If none can respond, these steps also
    remove the watches. All later steps run in `share`."""
    survey = Survey()
    groups: dict[Fields, Group] = {}
    catch_ups: dict[SessionKey, None] = {}
    for part in batched(_cohorts_of(streams), SURVEY_WATCHES, strict=False):
        survey.add([cohort for _, cohort in part])
        groups |= {stream.credentials: cohort.group for stream, cohort in part}
        # A watch that has received all of its history counts as behind until its own session reports progress.
        catch_ups |= {cohort.upstream.key: None for _, cohort in part if cohort.upstream}
        yield
    sessions = [*survey.sessions(hub), *(hub.sessions[key] for key in catch_ups if key in hub.sessions)]
    retirement = ProxyRetirement(hub, streams, status, _probes(hub.upstream, groups), share)
    if hub.version.has_ordered_progress is False or not any(session.stream.is_open for session in sessions):
        yield from retirement.detach_streams()
    else:
        retirement.await_progress(sessions)


def _cohorts_of(streams: list[WatchStream]) -> Iterator[tuple[WatchStream, Cohort]]:
    """Yields each watch's stream and cohort, looked up only then, because a watch may move or end between steps."""
    for stream in streams:
        for id_field in list(stream.watches):
            if (cohort := stream.watches.get(id_field)) is not None:
                yield stream, cohort


def _probes(upstream: Transport, groups: dict[Fields, Group]) -> list[Probe]:
    """Builds the probes for the compacted revision. `groups` has one that each caller may read, by credentials."""
    probes: list[Probe] = []
    for credentials, group in list(groups.items())[-MAX_PROBED_CALLERS:]:
        probes.append(partial(_probe_by_read, upstream, credentials, group.spec))
        if group.upstream is not None and group.upstream.watch_grant:
            probes.append(partial(_probe_by_watch, upstream, credentials, group.spec, group.upstream.watch_grant))
    return probes


class ProxyRetirement(Retirement):
    """It is a `ProgressWaiter`, because the position of a quiet group is up to `REFRESH_S` old."""

    expects_progress = False

    def __init__(
        self, hub: WatchHub, streams: list[WatchStream], status: errors.Status, probes: list[Probe], share: TimeShare
    ) -> None:
        super().__init__([*streams], status, probes, hub.call_later, share.run)
        self.credentials = streams[-1].credentials
        self._sessions: dict[WatchSession, None] = {}

    def await_progress(self, sessions: list[WatchSession]) -> None:
        self._sessions = dict.fromkeys(sessions)
        for session in list(self._sessions):
            session.await_progress(self)

    def close_streams(self) -> None:
        while self._sessions:
            self._sessions.popitem()[0].remove_waiter(self)
        super().close_streams()

    def on_progress(self, session: WatchSession, revision: int, header: bytes) -> None:
        session.remove_waiter(self)
        del self._sessions[session]
        if not self._sessions:
            self.close_streams()

    def on_progress_timeout(self) -> None:
        """The other sessions may still respond within `STEP_TIMEOUT_S`."""


def _probe_by_read(upstream: Transport, credentials: Fields, spec: Spec, revision: int, done: OnProbed) -> None:
    def on_response(code: int, text: str, _response: bytes) -> None:
        is_retained = not code or (code, text) == errors.FUTURE_REV
        done((0, revision) if is_retained else (revision + 1, inf) if (code, text) == errors.COMPACTED else None)

    request = permission_check_txn([spec[:2]], serializable=True, revision=revision)
    upstream.call(TXN, request, on_response, credentials, STEP_TIMEOUT_S)


def _probe_by_watch(
    upstream: Transport, credentials: Fields, spec: Spec, grant: bytes, revision: int, done: OnProbed
) -> None:
    """The token of an old stream has usually expired. A member that issues watch grants reports a compaction directly
    after `created`, so before it confirms a cancellation."""
    bounds: tuple[int, int] | None = None

    def on_message(message: bytes) -> None:
        nonlocal bounds
        response = WatchResponse.FromString(message)
        if response.canceled:
            bounds = (
                None if response.cancel_reason else (response.compact_revision, response.compact_revision or revision)
            )
            stream.cancel()
        elif response.created:
            stream.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=1)).SerializeToString())

    stream = upstream.open(WATCH, StreamCallbacks(on_message, lambda *_: done(bounds)), credentials, STEP_TIMEOUT_S)
    silent = spec._replace(flags=NOPUT | NODELETE)
    stream.send_framed(codec.frame(create_message(silent, 1, revision, WatchExtension(grant=grant), is_resumed=False)))
