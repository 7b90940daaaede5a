"""Ends the watches of a front whose users have lost their permission (W24).

Losses arrive among the events, before those of any later revision. A sweep then *reviews* each stream: its watches that
the losses may concern become *suspects*, which apply authorizes again. Such a watch is parked only if it would get an
event before its verdict, and its stream then goes first. Other watches never wait.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from kvorum.base.protocol.access_losses import MAX_CHECKS, Loss, LossLog, Range
from kvorum.base.timers import CallLater
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.watch.groups import ClientWatch, Registration
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.node.links.watch_checks import Check, encode_checks, name_of

if TYPE_CHECKING:
    from kvorum.node.front.watch.stream import WatchStream

SWEEP_SLICE: Final = 500
"""The streams and watches that a sweep reviews per event loop iteration, in about two milliseconds."""

SWEEP_PAUSE_S: Final = 0.25
"""The time between two sweeps, so that a script that deletes many users does not cause one for each."""

RETRY_S: Final = 0.1


class Suspects:
    """The watches of one stream that wait for a verdict, by range."""

    __slots__ = ("checking", "queued")

    def __init__(self) -> None:
        self.queued: OrderedDict[Range, dict[ClientWatch, None]] = OrderedDict()
        self.checking: set[Range] = set()

    def __contains__(self, key_range: Range) -> bool:
        return key_range in self.queued or key_range in self.checking

    def add(self, key_range: Range, watch: ClientWatch) -> None:
        self.queued.setdefault(key_range, {})[watch] = None

    def take(self, max_watches: int) -> tuple[Range, list[ClientWatch]]:
        """Moves some watches of the first queued range to `checking`."""
        key_range, watches = next(iter(self.queued.items()))
        taken = [watches.popitem()[0] for _ in range(min(max_watches, len(watches)))]
        if not watches:
            del self.queued[key_range]
        self.checking.add(key_range)
        return key_range, taken


@dataclass(slots=True)
class _Batch:
    """One request to apply, and the streams that it was taken from."""

    streams: list[WatchStream] = field(default_factory=list)
    watches: dict[tuple[WatchStream, Check], list[ClientWatch]] = field(default_factory=dict)


class AccessReview:
    """Reviews the streams of one scope, with one request to apply in flight. `streams` are its open ones."""

    def __init__(
        self,
        calls: KeyspaceCalls,
        streams: Iterable[WatchStream],
        call_soon: Callable[[Callable[[], None]], object],
        call_later: CallLater,
    ) -> None:
        self._calls = calls
        self._streams = streams
        self._call_soon = call_soon
        self._call_later = call_later
        self.losses = LossLog()
        self.is_active = False
        """Whether any stream may be unreviewed or have suspects. Until then, events need no `withhold`."""
        self._swept_version = 0
        self._is_sweeping = False
        self._suspects: OrderedDict[WatchStream, Suspects] = OrderedDict()
        """In the order of their checks."""
        self._is_checking = False

    def on_losses(self, version: int, losses: Sequence[Loss] = ()) -> None:
        """Records the keyspace's access version, with the last losses before it if they are known."""
        self.losses.advance(version, losses)
        if self._calls.is_operator:  # its callers are users of the default keyspace: see `keyspaces/operators.py`
            return
        self.is_active = True
        if not self._is_sweeping:
            self._is_sweeping = True
            self._call_soon(self._begin_sweep)

    def withhold(self, registrations: Iterable[Registration]) -> None:
        """Parks those registrations that must get no event yet."""
        for registration in list(registrations):
            stream = registration.stream
            stream.report_losses(self.losses)  # a proxy needs them before the event
            if stream.access_version != self.losses.version:
                for watch in registration.watches.values():
                    self._review(stream, watch)
            if registration.spec[:2] in self._suspects.get(stream, ()):
                self._check_first(stream)
                stream.withhold(registration)

    def on_created(self, stream: WatchStream, watch: ClientWatch, key_range: Range, checked_version: int) -> None:
        """Reviews a new watch that apply authorized at an earlier access version."""
        if self._calls.is_operator:
            return
        if self._is_suspect(stream, watch, key_range, checked_version):
            self._suspects_of(stream).add(key_range, watch)
            self._check_first(stream)
            stream.wait_for_permission()

    def _check_first(self, stream: WatchStream) -> None:
        self._suspects_of(stream)
        self._suspects.move_to_end(stream, last=False)

    # Finding the suspects.

    def _begin_sweep(self) -> None:
        if self._swept_version == self.losses.version:
            self._is_sweeping = False
            self._update_activity()
        else:
            self._continue_sweep(self._sweep())

    def _continue_sweep(self, steps: Iterator[None]) -> None:
        if len(list(islice(steps, SWEEP_SLICE))) == SWEEP_SLICE:
            self._call_soon(partial(self._continue_sweep, steps))
        else:
            self._update_activity()
            self._call_later(SWEEP_PAUSE_S, self._begin_sweep)

    def _sweep(self) -> Iterator[None]:
        """Reviews all watches, and yields after each, because one stream of a proxy can have most of them."""
        version = self.losses.version
        for stream in list(self._streams):
            if stream.is_closed:
                continue
            stream_version = self.losses.version
            stream.report_losses(self.losses)
            suspicion = self.losses.suspicion_since(stream.access_version)
            if any(map(suspicion.ranges_of, stream.user_names())):
                for watch in list(stream.watches.values()):
                    self._review(stream, watch)
                    yield
            stream.access_version = stream_version
            yield
        self._swept_version = version

    def _review(self, stream: WatchStream, watch: ClientWatch) -> None:
        """Makes a created watch a suspect if the losses since its last review may concern it."""
        reviewed = max(stream.access_version, watch.access_version)
        if reviewed == self.losses.version or watch.user is None or watch.registration is None or stream.is_closed:
            return
        watch.access_version = self.losses.version
        key_range = watch.registration.spec[:2]
        if self._is_suspect(stream, watch, key_range, reviewed):
            self._suspects_of(stream).add(key_range, watch)

    def _is_suspect(self, stream: WatchStream, watch: ClientWatch, key_range: Range, reviewed: int) -> bool:
        concerns = self.losses.suspicion_since(reviewed).for_range(*key_range)
        return concerns is not None and concerns(name_of(stream.user_of(watch)))

    def _suspects_of(self, stream: WatchStream) -> Suspects:
        """Queues the stream for a check, unless it is queued."""
        suspects = self._suspects.get(stream)
        if suspects is None:
            suspects = self._suspects[stream] = Suspects()
        self.is_active = True
        if not self._is_checking:
            self._is_checking = True
            self._call_soon(self._check_next)
        return suspects

    def _update_activity(self) -> None:
        self.is_active = bool(self._suspects) or self._swept_version != self.losses.version

    # Checking them.

    def _check_next(self) -> None:
        if self._suspects:
            self._send(self._take_batch())
        else:
            self._is_checking = False
            self._update_activity()

    def _take_batch(self) -> _Batch:
        batch = _Batch()
        capacity = MAX_CHECKS
        for stream, suspects in list(islice(self._suspects.items(), MAX_CHECKS)):
            if not capacity:
                break
            batch.streams.append(stream)
            while suspects.queued and capacity:
                key_range, watches = suspects.take(capacity)
                capacity -= len(watches)
                for watch in watches:
                    check = Check(stream.user_of(watch), *key_range, stream.is_operator)
                    batch.watches.setdefault((stream, check), []).append(watch)
        return batch

    def _send(self, batch: _Batch) -> None:
        if all(stream.is_closed for stream, _ in batch.watches):
            self._finish(batch)
            return
        call = CallbackCall(partial(self._on_verdicts, batch), partial(self._on_failed, batch))
        self._calls.read(call, Op.CHECK_WATCHES, encode_checks(check for _, check in batch.watches), user=INTERNAL_USER)

    def _on_failed(self, batch: _Batch, _status: Status) -> None:
        """Apply is overloaded or stalled, which it reports itself. The suspects get no events meanwhile."""
        self._call_later(RETRY_S, partial(self._send, batch))

    def _on_verdicts(self, batch: _Batch, verdicts: bytes) -> None:
        for ((stream, _), watches), verdict in zip(batch.watches.items(), verdicts, strict=True):
            stream.report_losses(self.losses)  # a proxy needs them before it continues a cancelled watch
            stream.on_verdict(watches, verdict)
        self._finish(batch)

    def _finish(self, batch: _Batch) -> None:
        for stream in batch.streams:
            suspects = self._suspects[stream]
            suspects.checking.clear()
            if stream.is_closed or not suspects.queued:
                del self._suspects[stream]
                stream.on_confirmed()
            else:
                self._suspects.move_to_end(stream)  # a stream with very many suspects must not delay the others
        self._call_soon(self._check_next)
