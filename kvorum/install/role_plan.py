"""Plans one role in three stages: collect the facts, decide whether its unit restarts, and produce the steps."""

from enum import Enum, auto
from typing import NamedTuple

from kvorum.install import configure_member, configure_server, mounts, releases, safety
from kvorum.install.changes import Changes, Locking, digest
from kvorum.install.configure import Configured, Request
from kvorum.install.interfaces import UnitState
from kvorum.install.layout import MEMBER, UNITS, Readiness, Role
from kvorum.install.record import Progress, Record, read_record, write_record
from kvorum.install.steps import RELOAD, AddUser, AwaitReady, Lock, Restart, Step, Systemctl, Unlock
from kvorum.install.units import Outputs, Unit, unit_for, write_unit


class Facts(NamedTuple):
    request: Request
    state: UnitState
    record: Record
    configured: Configured
    file_steps: list[Step]
    """The steps that bring the role's user, links and files up to date."""
    inputs_digest: str
    is_outdated: bool
    """Whether the unit has not been started with the release and files that it has after those steps."""
    way_back: str
    """The path of the release to go back to if this one fails, or ""."""


class Decision(Enum):
    LEAVE_STOPPED = auto()
    UNCHANGED = auto()
    START = auto()
    RESTART = auto()
    RESTART_UNDER_LOCK = auto()

    @property
    def starts_a_process(self) -> bool:
        return self not in (Decision.LEAVE_STOPPED, Decision.UNCHANGED)


def plan_role(changes: Changes, request: Request) -> Configured:
    """Adds the steps and notes for one role. Raises CommandFailed if the request is invalid or unsafe."""
    releases.copy(changes, request.release)
    facts = _collect_facts(changes, request)
    decision = _decide(facts, skips_lock=changes.locking is Locking.SKIPPED)
    changes.steps += _steps(facts, decision, is_lock_optional=changes.locking is Locking.IF_GRANTED)
    return facts.configured


def _collect_facts(changes: Changes, request: Request) -> Facts:
    role = request.role
    release = request.release
    state = changes.machine.unit(role.unit)
    record = read_record(changes.machine, role)
    unit = unit_for(changes, release, role)
    if state.is_enabled and _stays_stopped(request, state, record):
        changes.notes.append(f"{role.unit} is not running. If it should, run `systemctl start {role.unit}`.")

    # The decision depends on these steps, and may put the lock before them.
    draft = changes.draft()
    configured = _plan_files(draft, request, unit, record)
    if role == MEMBER:
        changes.features_in_use = configured.peers.features_in_use
    _check_features(changes, request, record, configured)

    inputs_digest = digest((release.version, release.path, unit, configured.startup_inputs))
    paths = _startup_paths(role, unit, configured)
    is_changing = any(getattr(step, "path", "") in paths for step in draft.steps)
    is_due = record.progress.is_restart_due or record.version != release.version
    # An operator's edit needs a restart only if it changes a setting, and the server has not started since.
    is_edited = inputs_digest != record.inputs_digest and _is_modified_since(changes, paths, state.started_s)
    is_outdated = is_changing or is_due or is_edited
    way_back = releases.way_back(changes.machine, release, record)
    return Facts(request, state, record, configured, draft.steps, inputs_digest, is_outdated, way_back)


def _plan_files(changes: Changes, request: Request, unit: Unit, record: Record) -> Configured:
    role = request.role
    release = request.release
    if not changes.machine.has_user(unit.user):
        changes.add(AddUser(unit.user))
    releases.make_current(changes, release)
    changes.link(role.link, release.path)
    if role == MEMBER:
        return configure_member.configure(changes, request, unit, record)
    if role.is_server:
        return configure_server.configure(changes, request, unit, record)
    if role.timer:
        changes.generate(f"{UNITS}/{role.timer}", release.templates[role.timer])
    variables = unit.variables(changes)
    if changes.machine.unit(role.enabled_unit).is_in_use:
        changes.machine.check_job(role, variables)
    folder = unit.arguments("kvorum-snapshot", variables)[:1]
    write_unit(changes, role, unit, Outputs((), mounts.find(changes, role, folder)))
    return Configured(())


def _check_features(changes: Changes, request: Request, record: Record, configured: Configured) -> None:
    """Raises CommandFailed if the release lacks a feature on which the role may depend."""
    role = request.role
    if not role.needs_cluster_features:
        return
    last = {name: value for name, value in record.features.items() if role.needs_backup_formats or "backup" not in name}
    if releases.is_newer(record.version, request.release.version):
        last |= dict.fromkeys(configured.unknown_keys, False)
    safety.check_features(request.release, last, changes.features_in_use, unused=changes.features_unused)


def _startup_paths(role: Role, unit: Unit, configured: Configured) -> set[str]:
    """Returns the paths whose change takes effect only at a start."""
    drop_in_directory = f"{role.unit_file}.d"  # Its time shows that a drop-in was deleted.
    own = {role.link, role.settings_file, role.unit_file, role.drop_in, drop_in_directory}
    return own.union(unit.drop_ins, configured.files)


def _is_modified_since(changes: Changes, paths: set[str], time_s: float) -> bool:
    return any(info and info.modified_s > time_s for info in map(changes.machine.info, paths))


def _stays_stopped(request: Request, state: UnitState, record: Record) -> bool:
    if request.enables:
        return False
    if request.role.timer:
        return True
    has_failed_to_start = record.progress.has_unfinished_start and state.is_enabled
    return request.role.may_exit and not (state.is_running or has_failed_to_start)


def _decide(facts: Facts, *, skips_lock: bool) -> Decision:
    if _stays_stopped(facts.request, facts.state, facts.record):
        return Decision.LEAVE_STOPPED
    if not facts.state.is_running:
        return Decision.START
    if not facts.is_outdated:
        return Decision.UNCHANGED
    if facts.configured.member and not skips_lock:
        return Decision.RESTART_UNDER_LOCK
    return Decision.RESTART


def _steps(facts: Facts, decision: Decision, *, is_lock_optional: bool) -> list[Step]:
    role = facts.request.role
    release = facts.request.release
    record = facts.record
    configured = facts.configured
    done = Record(
        release.version, release.features, Progress.DONE, facts.inputs_digest, release.path, configured.settings
    )
    steps: list[Step] = []
    if decision is Decision.RESTART_UNDER_LOCK:
        assert configured.member
        steps.append(Lock(configured.member, configured.next_member, is_lock_optional, facts.way_back))
    if facts.is_outdated:
        features = {**record.features, **release.features}
        steps.append(write_record(role, record._replace(features=features, progress=record.progress.after_change())))
    steps += facts.file_steps
    if facts.is_outdated:
        steps.append(RELOAD)
    steps += facts.request.before_start
    if facts.request.enables and not facts.state.is_enabled:
        steps.append(Systemctl(f"enable {role.unit}"))
    if decision.starts_a_process:
        steps.append(Restart(role.unit, "start" if decision is Decision.START else "restart"))
        starting = done._replace(progress=Progress.STARTING, good_release=record.good_release, settings=record.settings)
        steps.append(write_record(role, starting))
    if decision is not Decision.LEAVE_STOPPED:
        must_serve = _must_serve(facts, decision, is_lock_optional=is_lock_optional)
        steps.append(AwaitReady(role.unit, must_serve, configured.health_url, facts.way_back))
    if decision is Decision.RESTART_UNDER_LOCK:
        steps.append(Unlock(awaits_health=True))
    if facts.is_outdated or decision.starts_a_process or record != done:
        steps.append(write_record(role, done))
    return steps


def _must_serve(facts: Facts, decision: Decision, *, is_lock_optional: bool) -> bool:
    """Whether it is an error if the server runs but does not serve."""
    if decision is Decision.RESTART_UNDER_LOCK and not is_lock_optional:
        return True
    match facts.request.role.readiness:
        case Readiness.ALWAYS:
            return True
        case Readiness.WITH_A_LEADER:
            return facts.configured.peers.has_leader
        case Readiness.ONCE_IT_HAS_SERVED:
            has_failed_since = facts.record.progress.has_unfinished_start and bool(facts.record.good_release)
            return not facts.request.enables or decision is Decision.RESTART or has_failed_since
