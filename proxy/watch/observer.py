"""Proves through a range's shared watch that the range has not changed since a revision."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import cast

from kvorum.base.wire.grpc.calls import Fields
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.proxy.watch.cohort import Cohort, CohortPhase, Wire
from kvorum.proxy.watch.hub import WatchHub
from kvorum.proxy.watch.session import WatchSession
from kvorum.proxy.watch.spec import Spec


class RangeObserver:
    """A subscriber that ends at its first event, and at any interruption: the next member may have other data at the
    same revisions.

    `credentials` have just read the range at `revision`. `on_change` is called, never synchronously, when the observer
    has ended or a wait for `reach` is over. The owner must call `close`.
    """

    expects_progress = False
    identity = b""
    user_name: bytes | None = None

    def __init__(
        self,
        hub: WatchHub,
        spec: Spec,
        tenant: Hashable | None,
        credentials: Fields,
        revision: int,
        on_change: Callable[[], None],
    ) -> None:
        self.credentials = credentials
        self.watches: dict[bytes, Cohort | None] = {}
        self.parked_cohorts: dict[tuple[Spec, int], Cohort] = {}
        self._hub = hub
        self._revision = revision
        self._on_change: Callable[[], None] | None = on_change
        self._has_ended = False
        self._session: WatchSession | None = None
        """Where it waits for progress."""
        self._wanted_revision = 0
        hub.subscribers[self] = None
        group = self._group = hub.acquire_group(spec, tenant)
        self._auth_round = group.auth_round
        group.add_observer(self, revision)
        group.release()

    @property
    def has_ended(self) -> bool:
        return self._has_ended or self._group.auth_round != self._auth_round

    @property
    def unchanged_until(self) -> int:
        """The range is the same at all revisions from the first to this one; 0 once the observer has ended."""
        if self.has_ended:
            return 0
        cohort = self.watches[b""]
        assert cohort is not None
        return (
            cohort.next_revision - 1
            if cohort.phase is CohortPhase.BEHIND
            else max(self._revision, self._group.position)
        )

    def reach(self, revision: int) -> None:
        """Waits for the watch to reach the revision, unless it is already waiting. It ends if that takes too long."""
        upstream = self._group.upstream
        if upstream is None or self.has_ended:
            self._end()
        elif self._session is None:
            self._wanted_revision = revision
            self._session = self._hub.sessions[upstream.key]
            self._session.await_progress(self)

    def close(self) -> None:
        self._has_ended, self._on_change = True, None
        del self._hub.subscribers[self]
        if self._session is not None:
            self._session.remove_waiter(self)
        self._leave()

    def _leave(self) -> None:
        cohort = self.watches.pop(b"", None)
        if cohort is not None:
            self._group.remove_stream(cohort, self)
            self._group.drop_if_unused()

    def _end(self) -> None:
        self._has_ended = True
        self._notify()

    def _notify(self) -> None:
        if self._on_change is not None:
            self._hub.call_soon(self._on_change)

    # The `CohortMember` interface.

    @property
    def wire(self) -> Wire:
        return cast(Wire, self)  # a group uses no other method unless a watch wants progress notifications

    def try_send_framed(self, _framed: bytes, _messages: int) -> bool:
        if not self._has_ended:
            self._end()
        return True

    def on_parked(self) -> None:
        self._end()

    def resume(self) -> None:
        """Parking has ended the observer."""

    def end_watch(self, id_field: bytes, reply: WatchResponse) -> None:
        self.watches.clear()
        self._end()

    def end(self, code: int, text: str) -> None:
        self._leave()
        self._end()

    # The `ProgressWaiter` interface.

    def on_progress(self, session: WatchSession, revision: int, header: bytes) -> None:
        if self.unchanged_until >= self._wanted_revision or self.has_ended:
            session.remove_waiter(self)
            self._session = None
            self._notify()

    def on_progress_timeout(self) -> None:
        self._session = None
        self._end()
