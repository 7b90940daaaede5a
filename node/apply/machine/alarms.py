"""Replicated alarms (NOSPACE, CORRUPT), which restrict the writes that the state machine accepts (MA7-MA17)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import AlarmMember, AlarmRequest, AlarmType

TABLE: Final = b"w"
"""Rows: TABLE + 4 bytes of alarm type + 8 bytes of member id (big-endian) -> AlarmMember."""

ALL_KEYSPACES: Final = 0
"""The member ID of the NOSPACE alarm that stops named keyspaces, because a member's disk is full."""

Change = tuple[bytes, bytes | None]
"""A row and its value; None deletes the row."""


class Alarms:
    """The set of active alarms. Those of a named keyspace are given the default keyspace's as `cluster`."""

    def __init__(self, rows: Iterable[tuple[bytes, bytes]], cluster: Alarms | None = None) -> None:
        self._cluster_alarms = {} if cluster is None else cluster._active
        self._active: dict[tuple[int, int], AlarmMember] = {}
        for _, value in rows:
            alarm = AlarmMember.FromString(value)
            self._active[alarm.alarm, alarm.memberID] = alarm

    @property
    def any_active(self) -> bool:
        return bool(self._active or self._cluster_alarms)

    def active(self, type_: int = AlarmType.NONE) -> list[AlarmMember]:
        return [alarm for key, alarm in sorted(self._active.items()) if type_ in (AlarmType.NONE, key[0])]

    def inherited(self) -> list[AlarmMember]:
        """The default keyspace's alarms that apply here too. Its own quota does not."""
        shared = sorted(self._cluster_alarms.items())
        return [alarm for key, alarm in shared if applies_to_all_keyspaces(*key)]

    def rejection(self, grows: bool) -> Status | None:
        """The error that rejects a write, if any. `grows`: the write may use more space. CORRUPT wins (MA17)."""
        if not self.any_active:
            return None
        types = {type_ for type_, _ in self._active} | {alarm.alarm for alarm in self.inherited()}
        if AlarmType.CORRUPT in types:
            return errors.CORRUPT
        if grows and AlarmType.NOSPACE in types:
            return errors.NO_SPACE
        return None

    def execute(self, request: AlarmRequest) -> tuple[list[AlarmMember], list[Change]]:
        """Gets, activates or deactivates alarms. Returns the alarms for the response and the changed rows."""
        key = (request.alarm, request.memberID)
        if request.action == AlarmRequest.GET:
            return self.active(request.alarm), []
        if request.action == AlarmRequest.ACTIVATE:
            if request.alarm == AlarmType.NONE:
                return [], []
            alarm = AlarmMember(memberID=request.memberID, alarm=request.alarm)
            was_active = key in self._active
            self._active[key] = alarm
            return [alarm], [] if was_active else [(_row(key), alarm.SerializeToString(deterministic=True))]
        assert request.action == AlarmRequest.DEACTIVATE, "the front lets no unknown action through"
        removed = self._active.pop(key, None)
        return ([], []) if removed is None else ([removed], [(_row(key), None)])


def applies_to_all_keyspaces(type_: int, member_id: int) -> bool:
    return type_ == AlarmType.CORRUPT or (type_, member_id) == (AlarmType.NOSPACE, ALL_KEYSPACES)


def alarms_metric(active: Iterable[AlarmMember]) -> list[list[Any]]:
    return [[[f"{alarm.memberID:x}", _type_name(alarm)], 1] for alarm in active]


def format_alarm(alarm: AlarmMember) -> str:
    """Formats an alarm (MA3). Unknown alarm types are stored and listed too (MA11)."""
    return f"memberID:{alarm.memberID} alarm:{_type_name(alarm)}"


def _type_name(alarm: AlarmMember) -> str:
    return AlarmType.Name(alarm.alarm) if alarm.alarm in AlarmType.values() else str(alarm.alarm)


def _row(key: tuple[int, int]) -> bytes:
    type_, member_id = key
    return TABLE + (type_ & 0xFFFFFFFF).to_bytes(4, "big") + member_id.to_bytes(8, "big")
