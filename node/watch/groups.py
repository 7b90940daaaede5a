"""Matches new events to the groups of synced (live) watchers in the watch process."""

from __future__ import annotations

from kvorum.node.links.events import Change, encode_event_field
from kvorum.node.links.link import may_hold
from kvorum.node.links.watches import encode_behind, encode_events
from kvorum.node.watch.large import is_large
from kvorum.node.watch.ranges import RangeIndex
from kvorum.node.watch.watcher import FrontWatches, Group, Phase, Watcher
from kvorum.server.watch.options import RESUMED


class Groups:
    def __init__(self) -> None:
        self._index: RangeIndex[dict[int, Group]] = RangeIndex()
        self._next = 1
        self.watchers = 0
        self.matches = 0
        """Grows with the work of matching an event to several groups."""

    def is_large(self, changes: list[Change]) -> bool:
        return is_large(changes, self._index)

    def join(self, watcher: Watcher) -> Group:
        """Makes a watcher live; returns its group, which may be new."""
        front = watcher.front
        watcher.flags |= RESUMED  # in case it falls behind
        key = (watcher.key_range, watcher.flags)
        group = front.groups.get(key)
        if group is None:
            group = front.groups[key] = Group(self._next, front, *key)
            self._next += 1
            in_range = self._index.get(group.key_range)
            if in_range is None:
                self._index.add(group.key_range, {group.number: group})
            else:
                in_range[group.number] = group
        group.members[watcher] = None
        watcher.container = group
        watcher.phase = Phase.LIVE
        self.watchers += 1
        return group

    def leave(self, watcher: Watcher) -> None:
        group: Group = watcher.container
        watcher.container = None
        del group.members[watcher]
        self.watchers -= 1
        if not group.members:
            self._drop(group)

    def matching(self, key: bytes, limit: int) -> list[Group]:
        """The groups whose ranges hold the key. If they are more than `limit`, some may be missing."""
        return [group for in_range in self._index.match(key, limit) for group in in_range.values()]

    def dissolve(self, groups: list[Group], complete_to: int) -> list[Watcher]:
        """Notifies their fronts and returns their watchers, which have all events up to `complete_to`."""
        watchers: list[Watcher] = []
        numbers: dict[FrontWatches, list[int]] = {}
        for group in groups:
            numbers.setdefault(group.front, []).append(group.number)
            for watcher in group.members:
                watcher.position = complete_to + 1
                watcher.container = None
            watchers += group.members
            self._drop(group)
        for front, of_front in numbers.items():
            front.outbox.push(encode_behind(complete_to, of_front))
        self.watchers -= len(watchers)
        return watchers

    def _drop(self, group: Group) -> None:
        del group.front.groups[group.key_range, group.flags]
        in_range = self._index.get(group.key_range)
        assert in_range is not None
        del in_range[group.number]
        if not in_range:
            self._index.remove(group.key_range)

    def deliver(self, revision: int, changes: list[Change], held_bytes: int) -> list[Group]:
        """Delivers a revision's events to all matching groups.

        Up to `held_bytes` wait for a front without credit. Returns the groups whose events do not fit.
        """
        if len(changes) == 1:
            return self._deliver_one(revision, changes[0], held_bytes)
        return self._deliver_many(revision, changes, held_bytes)

    def _deliver_one(self, revision: int, change: Change, held_bytes: int) -> list[Group]:
        matched = self._index.match(change[1])
        if not matched:
            return []
        is_delete = change[0]
        self.matches += len(matched) - 1  # the event itself counts toward the slice too
        has_prev = change[3] is not None
        # The groups that get the same bytes, by their front's number, which is negated if they get the previous value.
        by_reply: dict[int, tuple[FrontWatches, list[Group]]] = {}
        for in_range in matched:
            for group in in_range.values():
                if group.skips[is_delete]:
                    continue
                key = -group.front.number if has_prev and group.wants_prev else group.front.number
                entry = by_reply.get(key)
                if entry is None:
                    by_reply[key] = (group.front, [group])
                else:
                    entry[1].append(group)
        without_prev = with_prev = b""
        blocked: list[Group] = []
        for key, (front, groups) in by_reply.items():
            if key < 0:
                events = with_prev = with_prev or encode_event_field(change, True)
            else:
                events = without_prev = without_prev or encode_event_field(change, False)
            if front.outbox.has_capacity() or may_hold(len(events), held_bytes - front.outbox.size_bytes):
                front.outbox.push(encode_events(revision, [group.number for group in groups], 1, events))
            else:
                blocked += groups
        return blocked

    def _deliver_many(self, revision: int, changes: list[Change], held_bytes: int) -> list[Group]:
        match = self._index.match
        matched_by_group: dict[int, tuple[Group, list[int]]] = {}
        for index, change in enumerate(changes):
            is_delete = change[0]
            for in_range in match(change[1]):
                for number, group in in_range.items():
                    if group.skips[is_delete]:
                        continue
                    entry_indexes = matched_by_group.get(number)
                    if entry_indexes is None:
                        matched_by_group[number] = (group, [index])
                    else:
                        entry_indexes[1].append(index)
        # Groups of one front with the same events share the bytes; most match all events or one.
        by_reply: dict[tuple[int, bool, tuple[int, ...]], tuple[FrontWatches, list[Group]]] = {}
        for group, chosen_indexes in matched_by_group.values():
            self.matches += len(chosen_indexes)
            shared = (group.front.number, group.wants_prev, tuple(chosen_indexes))
            entry = by_reply.get(shared)
            if entry is None:
                by_reply[shared] = (group.front, [group])
            else:
                entry[1].append(group)
        blocked: list[Group] = []
        fields: dict[tuple[int, bool], bytes] = {}
        for (_, prev, chosen), (front, groups) in by_reply.items():
            parts: list[bytes] = []
            for index in chosen:
                field = fields.get((index, prev))
                if field is None:
                    field = fields[index, prev] = encode_event_field(changes[index], prev)
                parts.append(field)
            if front.outbox.has_capacity() or may_hold(sum(map(len, parts)), held_bytes - front.outbox.size_bytes):
                front.outbox.push(
                    encode_events(revision, [group.number for group in groups], len(parts), b"".join(parts))
                )
            else:
                blocked += groups
        return blocked
