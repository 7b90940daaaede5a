"""Matches new events to the groups of synced (live) watchers in the watch process."""

from __future__ import annotations

from typing import Final

from kvorum.node.links.events import Change
from kvorum.node.links.watches import encode_events
from kvorum.node.watch.ranges import RangeIndex
from kvorum.node.watch.watcher import FrontWatches, Group, Phase, Watcher, event_field

PREV_BIT: Final = 1 << 16  # above any front's number


class Groups:
    """All groups of all fronts, by range."""

    def __init__(self) -> None:
        self._index: RangeIndex[dict[int, Group]] = RangeIndex()
        self._next = 1
        self.watchers = 0

    def join(self, watcher: Watcher) -> Group:
        """Makes a watcher live; returns its group, which may be new."""
        front = watcher.front
        key = (watcher.key_range, watcher.flags)
        group = front.groups.get(key)
        if group is None:
            group = front.groups[key] = Group(self._next, front, *key)
            self._next += 1
            of_range = self._index.get(group.key_range)
            if of_range is None:
                self._index.add(group.key_range, {group.number: group})
            else:
                of_range[group.number] = group
        group.members[watcher] = None
        watcher.home = group
        watcher.place = Phase.LIVE
        self.watchers += 1
        return group

    def leave(self, watcher: Watcher) -> None:
        """Removes a cancelled live watcher."""
        group: Group = watcher.home
        watcher.home = None
        del group.members[watcher]
        self.watchers -= 1
        if not group.members:
            self._drop(group)

    def dissolve(self, front: FrontWatches, complete_to: int) -> list[Watcher]:
        """Dissolves a front's groups and returns their watchers, each at its first undelivered revision.

        `complete_to` was delivered to all groups; the next revision may have reached some.
        """
        watchers: list[Watcher] = []
        for group in list(front.groups.values()):
            position = max(group.served, complete_to) + 1
            for watcher in group.members:
                watcher.position = position
                watcher.home = None
            watchers += group.members
            self._drop(group)
        self.watchers -= len(watchers)
        return watchers

    def _drop(self, group: Group) -> None:
        del group.front.groups[group.key_range, group.flags]
        of_range = self._index.get(group.key_range)
        assert of_range is not None
        del of_range[group.number]
        if not of_range:
            self._index.remove(group.key_range)

    def deliver(self, revision: int, changes: list[Change]) -> list[FrontWatches]:
        """Delivers a revision's events to all matching groups.

        Returns the fronts that ran out of credit before all their groups were served; the caller dissolves those.
        """
        if len(changes) == 1:
            return self._deliver_one(revision, changes[0])
        return self._deliver_many(revision, changes)

    def _deliver_one(self, revision: int, change: Change) -> list[FrontWatches]:
        matched = self._index.match(change[1])
        if not matched:
            return []
        is_delete = change[0]
        if len(matched) == 1 and len(matched[0]) == 1:  # one group: nothing to share
            (group,) = matched[0].values()
            if not group.skips[is_delete]:
                outbox = group.front.outbox
                if not outbox.has_room():
                    return [group.front]
                outbox.push(encode_events(revision, [group.number], 1, event_field(change, group.wants_prev)))
                group.served = revision
            return []
        has_prev = change[3] is not None
        # (front, with previous value) -> the groups that get the same bytes
        alike: dict[int, tuple[FrontWatches, list[Group]]] = {}
        for of_range in matched:
            for group in of_range.values():
                if group.skips[is_delete]:
                    continue
                key = group.front.number | PREV_BIT if has_prev and group.wants_prev else group.front.number
                same = alike.get(key)
                if same is None:
                    alike[key] = (group.front, [group])
                else:
                    same[1].append(group)
        without = with_prev = b""
        full: list[FrontWatches] = []
        for key, (front, groups) in alike.items():
            if not front.outbox.has_room():
                full.append(front)
                continue
            if key & PREV_BIT:
                events = with_prev = with_prev or event_field(change, True)
            else:
                events = without = without or event_field(change, False)
            front.outbox.push(encode_events(revision, [group.number for group in groups], 1, events))
            for group in groups:
                group.served = revision
        return full

    def _deliver_many(self, revision: int, changes: list[Change]) -> list[FrontWatches]:
        match = self._index.match
        wanted: dict[int, tuple[Group, list[int]]] = {}
        for place, change in enumerate(changes):
            is_delete = change[0]
            for of_range in match(change[1]):
                for number, group in of_range.items():
                    if group.skips[is_delete]:
                        continue
                    places = wanted.get(number)
                    if places is None:
                        wanted[number] = (group, [place])
                    else:
                        places[1].append(place)
        # Groups of one front with the same events share the bytes; most match all events or one.
        alike: dict[tuple[int, bool, tuple[int, ...]], tuple[FrontWatches, list[Group]]] = {}
        for group, chosen_places in wanted.values():
            shared = (group.front.number, group.wants_prev, tuple(chosen_places))
            same = alike.get(shared)
            if same is None:
                alike[shared] = (group.front, [group])
            else:
                same[1].append(group)
        full: list[FrontWatches] = []
        fields: dict[tuple[int, bool], bytes] = {}
        for (_, prev, chosen), (front, groups) in alike.items():
            if not front.outbox.has_room():
                full.append(front)
                continue
            parts: list[bytes] = []
            for place in chosen:
                field = fields.get((place, prev))
                if field is None:
                    field = fields[place, prev] = event_field(changes[place], prev)
                parts.append(field)
            numbers = [group.number for group in groups]
            front.outbox.push(encode_events(revision, numbers, len(parts), b"".join(parts)))
            for group in groups:
                group.served = revision
        return full
