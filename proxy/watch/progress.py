"""Responds to a client's progress request, once the upstream streams that serve its watches have responded.

Each decision needs a *survey* of all the client's watches. Very many are surveyed in steps. The upstream streams then
hold their messages, so that the result is still true at the end. That delays no other tenant, which has other streams.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from enum import Enum, auto
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from kvorum.base.tenancy.time_slices import Steps
from kvorum.proxy.watch.cohort import Cohort, CohortPhase
from kvorum.proxy.watch.session import WatchSession
from kvorum.proxy.watch.upstream_stream import SessionKey
from kvorum.server.watch.stream import STEP_WATCHES

if TYPE_CHECKING:
    from kvorum.proxy.watch.group import Group
    from kvorum.proxy.watch.hub import WatchHub
    from kvorum.proxy.watch.stream import WatchStream

SURVEY_WATCHES: Final = 2048
"""A step of a survey visits this many, in about a millisecond."""

_AHEAD: Final = -1
"""No revision is complete, because one upstream stream has delivered an event beyond another's position."""


def _last_sent(groups: list[Group]) -> int:
    """The highest revision that a subscriber of these groups may have received."""
    last_event = max([group.last_event for group in groups])
    last_notified = max([group.last_notified for group in groups])
    return max(last_event, last_notified)


class Survey:
    """The upstream streams and the positions of the watches that were added to it."""

    __slots__ = ("_has_further", "_keys", "_lowest", "_sent_at_lowest", "_sent_further", "is_catching_up", "is_live")

    def __init__(self, cohorts: Collection[Cohort | None] = ()) -> None:
        self.is_live = True
        """Whether all of them are live."""
        self.is_catching_up = False
        """Whether any of them gets its events through a catch-up."""
        self._keys: dict[int, SessionKey] = {}  # by identity, because hashing them is slow
        self._lowest = sys.maxsize
        self._has_further = False
        """Whether any group is beyond the lowest position."""
        self._sent_at_lowest = self._sent_further = 0
        """The last revision that a client may have seen from the groups at the lowest position, and from the others."""
        if cohorts:
            self.add(cohorts)

    def add(self, cohorts: Iterable[Cohort | None]) -> None:
        distinct = dict.fromkeys(cohorts)
        live = CohortPhase.LIVE
        others = [cohort for cohort in distinct if cohort is None or cohort.phase is not live]
        self.is_live &= not others
        self.is_catching_up |= any(cohort is not None and cohort.phase is CohortPhase.BEHIND for cohort in others)
        groups = [cohort.group for cohort in distinct if cohort is not None]
        keys = [group.upstream.key for group in groups if group.upstream is not None]
        self._keys.update(zip(map(id, keys), keys, strict=True))
        if not groups:
            return
        lowest = min(map(attrgetter("position"), groups))
        self._add_position(lowest, _last_sent([group for group in groups if group.position == lowest]))
        if further := [group for group in groups if group.position > lowest]:
            self._add_position(further[0].position, _last_sent(further))

    def _add_position(self, position: int, sent: int) -> None:
        self._has_further |= self._lowest not in (position, sys.maxsize)
        if position == self._lowest:
            self._sent_at_lowest = max(self._sent_at_lowest, sent)
        elif position > self._lowest:
            self._sent_further = max(self._sent_further, sent)
        else:
            self._sent_further = max(self._sent_further, self._sent_at_lowest)
            self._lowest = position
            self._sent_at_lowest = sent

    def sessions(self, hub: WatchHub) -> list[WatchSession]:
        """Those that still exist."""
        return [hub.sessions[key] for key in dict.fromkeys(self._keys.values()) if key in hub.sessions]

    def complete_revision(self, min_progress: int, last_start: int) -> int:
        """The revision that all watches have reached; 0 unless they are live and none starts just after it (WP4). A
        watch may be further ahead only if the client cannot know that, because it would resume from this revision.
        Otherwise the result is `_AHEAD`."""
        if not self.is_live or self._lowest == sys.maxsize:
            return 0
        revision = self._lowest
        if self._has_further and max(min_progress, last_start, self._sent_further) > revision:
            return _AHEAD
        return 0 if revision + 1 == last_start else revision


class _State(Enum):
    WAITING = auto()
    """For the upstream streams' responses, if any are needed."""
    SURVEYING = auto()
    """A survey runs in steps."""
    OUTDATED = auto()
    """As SURVEYING, but the client has sent another request meanwhile, or an upstream stream has closed."""
    CLOSED = auto()


class ProgressWait:
    """The latest progress request of one client's stream. It is a `ProgressWaiter` of the upstream streams."""

    def __init__(self, hub: WatchHub, stream: WatchStream) -> None:
        self._hub = hub
        self._stream = stream
        self.credentials = stream.credentials
        self._state = _State.WAITING
        self._sessions: dict[WatchSession, int] = {}
        """Where it waits, with the revision of each one's first response, or 0."""
        self._responded: set[WatchSession] = set()
        """Those that have responded since the last survey of very many watches."""
        self._survey = Survey()
        """The latest one, which may be incomplete."""
        self._unvisited: deque[bytes] = deque()

    @property
    def _is_large(self) -> bool:
        return len(self._stream.watches) > STEP_WATCHES

    def begin(self) -> None:
        """Waits on every upstream stream that serves a watch. There is no response without one (WP7)."""
        if self._state is _State.WAITING:
            self._stop_waiting()
            self._run_survey(self._wait_again)
        else:
            self._state = _State.OUTDATED

    def close(self) -> None:
        self._state = _State.CLOSED
        self._stop_waiting()

    def _wait_again(self) -> None:
        self._stop_waiting()
        self._state = _State.WAITING  # this wait also serves the requests that arrived during the survey
        self._sessions = dict.fromkeys(self._survey.sessions(self._hub), 0)
        for session in list(self._sessions):
            session.await_progress(self)
        if not self._sessions:
            self._stream.on_progress_dropped()

    def _stop_waiting(self) -> None:
        sessions, self._sessions = self._sessions, {}
        self._responded.clear()
        for session in sessions:
            session.remove_waiter(self)

    # Responses.

    def on_progress(self, session: WatchSession, revision: int, header: bytes) -> None:
        """Records a response, and surveys the watches if that is due. While keys are written, each upstream stream
        responds with another revision. Any of them is recent enough."""
        self._sessions[session] = self._sessions[session] or revision
        if self._state is _State.WAITING and (not self._is_large or self._is_survey_due(session)):
            self._run_survey(partial(self._report, session, header), held=list(self._sessions))

    def _is_survey_due(self, session: WatchSession) -> bool:
        """Very many watches are on many upstream streams, and are surveyed only after the last response. Other clients
        may always have a request open on some stream, so each is awaited once per survey.

        A stream whose messages already wait for another client's survey delivers them first."""
        self._responded.add(session)
        if any(item.has_open_progress_request for item in self._sessions.keys() - self._responded):
            return False
        self._responded.clear()
        return not any(item.stream.has_held_messages for item in self._sessions)

    def _report(self, session: WatchSession, header: bytes) -> None:
        """Reports a revision up to which all watches are complete (WP6), or else waits for another response."""
        stream = self._stream
        complete = self._survey.complete_revision(stream.min_progress, stream.last_start)
        if complete >= min(filter(None, self._sessions.values())):
            self._stop_waiting()
            stream.send_progress(complete, header)
        elif not self._sessions.keys() >= set(self._survey.sessions(self._hub)):  # a watch has moved
            self._wait_again()
        elif complete == _AHEAD and session.shards is not None and session.shards.have_responded(self._sessions):
            session.shards.request_progress()  # without the backoff: the next round probably succeeds

    @property
    def expects_progress(self) -> bool:
        """Whether a member would still respond: it is only late, or the watches are catching up."""
        if self._state is not _State.WAITING:
            return True
        if not all(self._sessions.values()) and self._hub.version.has_ordered_progress is not False:
            return True
        survey = self._survey if self._is_large else Survey(self._stream.watches.values())
        return survey.is_catching_up

    def on_progress_timeout(self) -> None:
        if self._state is _State.WAITING:
            self._run_survey(self._drop_unless_moved)
        elif self._state is _State.SURVEYING:
            self._state = _State.OUTDATED

    def _drop_unless_moved(self) -> None:
        if self._sessions.keys() != set(self._survey.sessions(self._hub)):
            self._wait_again()
        else:
            self._stop_waiting()
            self._stream.on_progress_dropped()

    # Surveys.

    def _run_survey(self, on_done: Callable[[], None], held: Sequence[WatchSession] = ()) -> None:
        if not self._is_large:
            self._survey = Survey(self._stream.watches.values())
            on_done()
            return
        self._state = _State.SURVEYING
        self._survey = Survey()
        self._unvisited = deque(self._stream.watches)
        for session in held:
            session.stream.hold_messages()
        self._hub.survey_shares[self._stream.namespace].run(self._survey_steps(on_done, held))

    def _survey_steps(self, on_done: Callable[[], None], held: Sequence[WatchSession]) -> Steps:
        """Visits all watches, decides, and releases the held streams. The last visit and the decision are one step,
        so that no watch is created between them."""
        while self._state is not _State.CLOSED:
            self._visit_next_watches()
            if not self._unvisited:
                self._finish_survey(on_done, held)
                break
            yield
        for session in held:
            has_messages = session.stream.has_held_messages
            session.release_messages()
            if has_messages:
                yield

    def _visit_next_watches(self) -> None:
        watches, unvisited = self._stream.watches, self._unvisited
        id_fields = [unvisited.popleft() for _ in range(min(SURVEY_WATCHES, len(unvisited)))]
        self._survey.add([watches[id_field] for id_field in id_fields if id_field in watches])

    def _finish_survey(self, on_done: Callable[[], None], held: Sequence[WatchSession]) -> None:
        """Acts on a complete survey. A watch whose stream was not held may have had events since its visit."""
        self._survey.is_live &= set(held).issuperset(self._survey.sessions(self._hub))
        on_done()
        is_outdated = self._state is _State.OUTDATED
        if self._state is not _State.CLOSED:
            self._state = _State.WAITING
        if is_outdated:
            self.begin()

    def on_new_watch(self, id_field: bytes) -> None:
        if self._unvisited:
            self._unvisited.append(id_field)

    def on_parked(self) -> None:
        """Keeps the running survey from reporting progress, because it may have visited the parked watch already."""
        self._survey.is_live = False
