"""Finds the members whose settings differ from the cluster's, or from each other's."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from kvorum.base.protocol.cluster_settings import NONE, QUOTA, RETENTION, REVISIONS, format_quota
from kvorum.server.status.facts import Facts, Setting

_LABELS: Final = {
    QUOTA: "quota",
    RETENTION: "retention",
    "max-request-bytes": "--max-request-bytes",
    "max-txn-ops": "--max-txn-ops",
    "election-timeout": "--election-timeout",
}


class Drift(NamedTuple):
    text: str
    next_step: str
    member_id: str = ""


def find_drift(members: Sequence[Facts], cluster_settings: Mapping[str, str]) -> Iterator[Drift]:
    """Compares the responding members. `cluster_settings` has the values that the cluster stores, by flag."""
    for name in _LABELS:
        if name in cluster_settings:
            yield from find_overrides(members, {name: cluster_settings[name]})
        elif (drift := _compare_members(members, name)) is not None:
            yield drift


def find_overrides(members: Sequence[Facts], cluster_settings: Mapping[str, str]) -> Iterator[Drift]:
    """Yields the members whose flags give them other values than the cluster's.

    A member without the flag is never named: if it differs, it has only not applied the last change yet.
    """
    for name, wanted in cluster_settings.items():
        for member in members:
            setting = member.settings.get(name)
            if setting is not None and setting.source == "flag" and setting.value != wanted:
                text = (
                    f"{member.label} has the {_LABELS[name]} {setting.value} from its --{name}, "
                    f"but the cluster's is {wanted}"
                )
                yield Drift(text, _removal_step(name, [member]), member.id)


def _compare_members(members: Sequence[Facts], name: str) -> Drift | None:
    settings = [(member, setting) for member in members if (setting := _setting_of(member, name)) is not None]
    labels_by_value: dict[str, list[str]] = {}
    for member, setting in settings:
        labels_by_value.setdefault(setting.value, []).append(member.label)
    if len(labels_by_value) < 2:
        return None
    listed = "; ".join(f"{value} at {', '.join(labels)}" for value, labels in labels_by_value.items())
    text = f"the members differ in their {_LABELS[name]}: {listed}"
    flagged = [(member, setting) for member, setting in settings if setting.source == "flag"]
    if name not in (QUOTA, RETENTION) or not flagged or not all(member.settings for member in members):
        step = f"Give all the same value, one at a time: `kvorum install member --{name}=VALUE`, or edit that flag."
        if not any(member.release or member.settings for member in members):
            step = f"Give all the same --{name}, and restart them one at a time."
        return Drift(text, step)
    wanted = _common_quota(members) if name == QUOTA else _majority([setting.value for _, setting in settings])
    if any(setting.value == wanted and setting.source != "flag" for _, setting in settings):
        return Drift(text, _removal_step(name, [member for member, setting in flagged if setting.value != wanted]))
    update = _update_flags(name, wanted or "VALUE")
    removal = _removal_step(name, [member for member, _ in flagged])
    return Drift(text, f"Store one for all members with `kvorumctl cluster update {update}`. {removal}")


def _majority(values: Sequence[str]) -> str | None:
    value, count = Counter(values).most_common(1)[0]
    return value if 2 * count > len(values) else None


def _common_quota(members: Sequence[Facts]) -> str | None:
    """The quota of the majority or else the largest, among those that hold the data. None if none does."""
    used_bytes = max(member.used_bytes for member in members)
    sufficient = {
        member.settings[QUOTA].value: _capacity(member) for member in members if _capacity(member) > used_bytes
    }
    majority = _majority([member.settings[QUOTA].value for member in members])
    return majority if majority in sufficient else max(sufficient, key=sufficient.__getitem__, default=None)


def _capacity(member: Facts) -> float:
    return member.quota_bytes if member.quota_bytes > 0 else inf


def own_quota_step(member: Facts, members: Sequence[Facts]) -> str | None:
    """How to raise the quota of a member whose flag overrides the cluster's. None if it has no such flag."""
    if QUOTA not in member.settings or member.settings[QUOTA].source != "flag":
        return None
    unflagged = [other for other in members if QUOTA in other.settings and other.settings[QUOTA].source != "flag"]
    if any(_capacity(other) > max(_capacity(member), member.used_bytes) for other in unflagged):
        return f"Its own --{QUOTA} is below the others' quota. {_removal_step(QUOTA, [member])}"
    return (
        f"Raise its own --{QUOTA}, and that of each other member that has one: "
        f"run `kvorum install member --{QUOTA}=SIZE`, or edit that flag and restart the member."
    )


def _setting_of(member: Facts, name: str) -> Setting | None:
    """Returns the member's value of a setting with its source, or None if it reports none.

    A quota has the source "unknown" at etcd and earlier releases, which report no settings.
    """
    if name == QUOTA and not member.settings and member.quota_bytes:
        return Setting(format_quota(member.quota_bytes), "unknown")
    return member.settings.get(name)


def _update_flags(name: str, value: str) -> str:
    value = "0" if value == NONE else value
    if name == QUOTA:
        return f"--quota={value}"
    mode = "--auto-compaction-mode=revision " if value.endswith(REVISIONS) else ""
    return f"{mode}--{RETENTION}={value.removesuffix(REVISIONS)}"


def _removal_step(name: str, members: Sequence[Facts]) -> str:
    by_revision = any(member.settings[name].value.endswith(REVISIONS) for member in members)
    flags = f"--{name}= --auto-compaction-mode=" if by_revision else f"--{name}="
    labels = ", ".join(member.label for member in members)
    return f"On {labels}, run `kvorum install member {flags}`, or remove that flag and restart the member."
