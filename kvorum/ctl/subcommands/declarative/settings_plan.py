"""Plans the changes of the cluster's settings and of its keyspaces. No step deletes a keyspace or a revocation."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from kvorum.base.protocol.keyspaces import DEFAULT_QUOTA_BYTES
from kvorum.base.quoting import quoted
from kvorum.base.tenancy.tenant_settings import AUTHORITY, COMMON_NAME, MAX_IDENTITIES, Identity
from kvorum.client.values import Keyspace, KeyspaceSettings
from kvorum.ctl.setting_values import IDENTITY_FIELDS, MODE, RETENTION
from kvorum.ctl.subcommands.declarative.model import (
    Change,
    CreateKeyspace,
    DeclaredSettings,
    Kind,
    Note,
    Plan,
    Stage,
    State,
    UpdateCluster,
    UpdateKeyspace,
)
from kvorum.ctl.subcommands.declarative.writer import settings_document

_RETENTIONS: Final = ("retention_seconds", "retention_revisions")
_KEYS: Final = {COMMON_NAME: "common-name", AUTHORITY: "authority"}
_MOVED: Final = "it has moved to another cluster: remove it from the file, or run `kvorumctl keyspace create`"


class SettingsPlanner:
    def __init__(self, plan: Plan, state: State, *, prune: bool, allow_over_quota: bool, is_complete: bool) -> None:
        self._plan = plan
        self._state = state
        self._prune = prune
        self._allow_over_quota = allow_over_quota
        self._is_complete = is_complete
        self._current = {copy.name: copy for copy in reversed(state.keyspaces)}
        self._changes: dict[str, KeyspaceSettings] = {}
        """The settings to store, for each keyspace that is created or updated."""

    def plan_cluster(self, declared: DeclaredSettings) -> None:
        default = self._state.default
        changed = _differences(default.settings, declared.values)
        if changed == KeyspaceSettings():
            return
        if default.state != "active":
            self._plan.skipped.append(Note("cluster", "", inactive_text("the default keyspace", default.state)))
            return
        self._check(declared, changed, default, self._state.effective_quota_bytes)
        self._plan.changes += _diff("cluster", "", default.settings, changed)
        self._plan.steps[Stage.CLUSTER].append(UpdateCluster(changed))

    def plan_keyspaces(self, keyspaces: Mapping[str, DeclaredSettings]) -> None:
        for name, declared in keyspaces.items():
            if name in self._current:
                self._plan_update(self._current[name], declared)
            else:
                self._plan_creation(name, declared)
        self._plan_identities(keyspaces)
        self._plan.unlisted += [
            Note("keyspace", name, "an apply never deletes a keyspace")
            for name, copy in sorted(self._current.items())
            if name not in keyspaces and copy.state != "moved"
        ]

    def _plan_creation(self, name: str, declared: DeclaredSettings) -> None:
        if self._state.default.state != "active":  # A standby's replicator may not have copied the keyspace yet.
            text = inactive_text("the default keyspace", self._state.default.state)
            self._plan.skipped.append(Note("keyspace", name, f"{text}, so another cluster may serve this one"))
            return
        settings = declared.values
        if settings.quota_bytes is None:
            settings = settings._replace(quota_bytes=DEFAULT_QUOTA_BYTES)
        if settings.retention_seconds is None:
            text = f"without {RETENTION}, its history grows until its clients compact it or writes fail"
            self._plan.warnings.append(Note("keyspace", name, text))
        summary = ", ".join(f"{key} {text}" for key, text in _texts(settings).items() if text not in ("0", "[]"))
        self._plan.changes.append(Change("add", "keyspace", name, after=summary or None))
        self._plan.steps[Stage.KEYSPACES].append(CreateKeyspace(name, settings))
        self._changes[name] = settings

    def _plan_update(self, current: Keyspace, declared: DeclaredSettings) -> None:
        name = current.name
        wanted = declared.values
        if current.state != "active":
            if current.state in ("moved", "retired") or _differences(current.settings, wanted) != KeyspaceSettings():
                text = _MOVED if current.state == "moved" else inactive_text("it", current.state)
                self._plan.skipped.append(Note("keyspace", name, text))
            return
        if wanted.common_names is not None and not self._prune:
            kept = [other for other in current.settings.common_names or () if other not in wanted.common_names]
            self._plan.unlisted += [
                Note("keyspace", name, f"--prune removes its common name {quoted(other)}") for other in kept
            ]
            wanted = wanted._replace(common_names=(*wanted.common_names, *kept))
        if wanted.authorities is None and self._is_complete:
            wanted = self._without_authorities(current, wanted)
        changed = _differences(current.settings, wanted)
        if changed == KeyspaceSettings():
            return
        self._check(declared, changed, current, current.settings.quota_bytes or 0)
        self._plan.changes += _diff("keyspace", name, current.settings, changed)
        self._plan.steps[Stage.KEYSPACES].append(UpdateKeyspace(name, changed))
        self._changes[name] = changed

    def _without_authorities(self, current: Keyspace, wanted: KeyspaceSettings) -> KeyspaceSettings:
        """A complete file that omits a keyspace's authorities removes them, but only with --prune."""
        if self._prune:
            return wanted._replace(authorities=())
        self._plan.unlisted += [
            Note("keyspace", current.name, f"--prune removes its authority {quoted(authority)}")
            for authority in current.settings.authorities or ()
        ]
        return wanted

    def _check(self, declared: DeclaredSettings, changed: KeyspaceSettings, current: Keyspace, old_quota: int) -> None:
        problems = self._plan.problems
        quota = changed.quota_bytes
        is_lowered_below_use = quota and quota <= current.used_bytes and not 0 < old_quota <= quota
        if is_lowered_below_use and not self._allow_over_quota:
            text = f"{current.used_bytes} bytes are in use, so writes would fail with this quota"
            problems.append((declared.lines["quota"], f"{text}; --allow-over-quota sets it anyway"))
        if declared.has_bare_retention and current.settings.retention_revisions:
            text = f"the retention is in revisions now, so a bare number is ambiguous: add a unit or {MODE}"
            problems.append((declared.lines[RETENTION], text))
        if len(changed.common_names or ()) > MAX_IDENTITIES:
            text = f"with the common names that only --prune removes, the keyspace would have over {MAX_IDENTITIES}"
            problems.append((declared.lines.get("common-name", declared.line), text))

    def _plan_identities(self, keyspaces: Mapping[str, DeclaredSettings]) -> None:
        """Checks that each added identity has one owner in the end, and has its old owner release it first."""
        before = {name: _identities(copy.settings) for name, copy in self._current.items()}
        after = {name: self._identities_after(name) for name in self._changes}
        unchanged = [copy for copy in self._state.keyspaces if copy.state != "active" or copy.name not in after]
        owners = _index([*after.items(), *((copy.name, _identities(copy.settings)) for copy in unchanged)])
        added = {name: identities - before.get(name, set()) for name, identities in after.items()}
        for name, identities in added.items():
            for identity in identities:
                if others := _rivals(owners, identity) - {name}:
                    line = keyspaces[name].lines[_KEYS[identity.kind]]
                    self._plan.problems.append((line, self._conflict_text(identity, min(others))))
        claimants = _index(added.items())
        for name, identities in after.items():
            removed = before.get(name, set()) - identities
            if handed_over := {identity for identity in removed if _rivals(claimants, identity) - {name}}:
                self._release(self._current[name], handed_over)
            for identity in sorted(removed - handed_over):
                if identity.kind == COMMON_NAME:
                    self._plan.warnings.append(Note("keyspace", name, _released_text(identity.value)))

    def _identities_after(self, name: str) -> set[Identity]:
        settings = self._current[name].settings if name in self._current else KeyspaceSettings()
        return _identities(settings._replace(**_present(self._changes[name])))

    def _release(self, current: Keyspace, identities: set[Identity]) -> None:
        old = current.settings
        remaining = KeyspaceSettings(
            common_names=[name for name in old.common_names or () if Identity(COMMON_NAME, name) not in identities],
            authorities=[name for name in old.authorities or () if Identity(AUTHORITY, name) not in identities],
        )
        self._plan.steps[Stage.RELEASE_IDENTITIES].append(UpdateKeyspace(current.name, remaining))

    def _conflict_text(self, identity: Identity, owner: str) -> str:
        text = f'keyspace "{owner}" also has the {identity}'
        if owner in self._current and self._current[owner].state == "moved":
            return f"{text}. It has moved, and `kvorumctl keyspace delete {owner}` removes its tombstone"
        return f"{text}; only --prune removes one" if identity.kind == COMMON_NAME and not self._prune else text


def inactive_text(subject: str, state: str) -> str:
    return f"{subject} is {'a replica' if state == 'replica' else state}"


def _released_text(name: str) -> str:
    return (
        f"its common name {quoted(name)} will be released. Proxies then deny it, if all members run 0.37.0 or later, "
        "until a keyspace claims it or `kvorumctl keyspace released lift` lifts that"
    )


def _present(settings: KeyspaceSettings) -> dict[str, Any]:
    return {field: value for field, value in settings._asdict().items() if value is not None}


def _differences(current: KeyspaceSettings, wanted: KeyspaceSettings) -> KeyspaceSettings:
    """The wanted settings that differ. The two retentions count as one, and the order of identities does not count."""
    changed = {}
    for field, value in _present(wanted).items():
        old = getattr(current, field)
        is_unordered = field in IDENTITY_FIELDS.values()
        differs = set(value) != set(old) if is_unordered else value != old
        if differs:
            changed[field] = value
    if changed.keys() & _RETENTIONS:
        changed |= {field: getattr(wanted, field) for field in _RETENTIONS}
    return KeyspaceSettings(**changed)


def _texts(settings: KeyspaceSettings) -> dict[str, str]:
    document = settings_document(settings)
    if document.pop(MODE, None):
        document[RETENTION] = f"{document[RETENTION]} revisions"
    return {
        key: f"[{', '.join(map(quoted, value))}]" if isinstance(value, list) else str(value)
        for key, value in document.items()
    }


def _diff(kind: Kind, name: str, current: KeyspaceSettings, changed: KeyspaceSettings) -> Iterator[Change]:
    before = _texts(current)
    for key, text in _texts(changed).items():
        yield Change("change" if key in before else "add", kind, name, key, before.get(key), text)


def _identities(settings: KeyspaceSettings) -> set[Identity]:
    common_names = {Identity(COMMON_NAME, name) for name in settings.common_names or ()}
    return common_names | {Identity(AUTHORITY, name) for name in settings.authorities or ()}


def _index(keyspaces: Iterable[tuple[str, set[Identity]]]) -> dict[Identity, set[str]]:
    index = defaultdict(set)
    for name, identities in keyspaces:
        for identity in identities:
            for key in identity.index_keys():
                index[key].add(name)
    return index


def _rivals(index: Mapping[Identity, set[str]], identity: Identity) -> set[str]:
    """The keyspaces in the index that match some of the identity's clients."""
    return {name for key in identity.rival_keys() for name in index.get(key, ())}
