"""Plans the agent: a unit for each entry of its file, and `kvorum-agent.service`, which starts and stops them all.

The units have no sandbox, because their checks, reloads and programs are the operator's, and may do anything that
their user may. The role's record has a digest of each entry's inputs at its last successful start.
"""

import re
from collections.abc import Collection
from pathlib import PurePath
from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.install import agent_file, env_file, releases
from kvorum.install.agent_file import RENDER, AgentFile, Entry
from kvorum.install.changes import Changes, digest, stamped
from kvorum.install.configure import Request
from kvorum.install.layout import AGENT, ETC, UNITS
from kvorum.install.record import Progress, Record, read_record, write_record
from kvorum.install.steps import RELOAD, AwaitReady, Restart, Step, Systemctl
from kvorum.install.units import quoted_path

VARIABLES_FILE: Final = f"{ETC}/agent.env"
CACHES: Final = "/var/cache/kvorum-agent"

_EXIT_TERMINATED: Final = 143
"""The exit code of `register` if SIGTERM has ended its program."""
_ENTRY_UNIT_FILE: Final = re.compile(rf"({AGENT.unit}-(?:render|register)-.+)\.service")
_HEADER: Final = "# `kvorum install agent` overwrites this file. Put your own settings in a drop-in.\n"


def plan_agent(changes: Changes, request: Request) -> None:
    """Adds the steps for the file in the request's `file`, or else the installed one. Raises CommandFailed."""
    machine = changes.machine
    release = request.release
    path = request.given.get("file", AGENT.settings_file)
    data = changes.read(path)
    if data is None:
        raise CommandFailed(f"{path} does not exist", hint="Name the agent's file with --file.")
    file = agent_file.parse(data, path)
    _check_access(changes, file)
    for entry in file.entries:
        for source, _ in entry.templates:
            _check_template(changes, source)
    texts = {_unit_of(entry): _entry_unit(entry, file.user) for entry in file.entries}
    digests = {_unit_of(entry): _inputs_digest(changes, request, file, entry) for entry in file.entries}
    record = read_record(machine, AGENT)
    current = {unit: value for unit, value in (record.settings or {}).items() if digests.get(unit) == value}

    releases.copy(changes, release)
    draft = changes.draft()
    releases.make_current(draft, release)
    draft.link(AGENT.link, release.path)
    draft.write(AGENT.settings_file, data, "root")
    draft.write(VARIABLES_FILE, env_file.edit("", file.variables), "root")
    remove_entries(draft, keep=texts)
    for unit, text in texts.items():
        _write_unit(draft, unit, _HEADER + text)
    _write_unit(draft, AGENT.unit, stamped(_group_unit(list(texts))))

    done = Record(release.version, {}, Progress.DONE, digest(digests), release.path, digests)
    is_outdated = bool(draft.steps) or record != done
    if is_outdated:
        changes.steps.append(write_record(AGENT, record._replace(progress=Progress.CHANGED, settings=current)))
        changes.steps += [*draft.steps, RELOAD]
    changes.steps += _starts(changes, request, list(texts), set(current))
    if is_outdated:
        changes.steps.append(write_record(AGENT, done))


def _starts(changes: Changes, request: Request, units: list[str], current: set[str]) -> list[Step]:
    """An upgrade leaves an agent stopped that the operator has stopped."""
    group = changes.machine.unit(AGENT.unit)
    if not (request.enables or group.is_running):
        return []
    steps: list[Step] = []
    if request.enables and not group.is_enabled:
        steps.append(Systemctl(f"enable {AGENT.unit}"))
    started = []
    for unit in units:
        is_running = changes.machine.unit(unit).is_running
        if not is_running or unit not in current:
            steps.append(Restart(unit, "restart" if is_running else "start"))
            started.append(unit)
    if not group.is_running:
        steps.append(Restart(AGENT.unit, "start"))
    return [*steps, *(AwaitReady(unit, must_serve=False, shows_status=True) for unit in started)]


def remove_entries(changes: Changes, keep: Collection[str] = ()) -> None:
    """Stops the other entries, and removes their units. The files that they have rendered stay."""
    for name in changes.machine.entries(UNITS):
        match = _ENTRY_UNIT_FILE.fullmatch(name)
        if match and match[1] not in keep and changes.text(f"{UNITS}/{name}").startswith(_HEADER):
            changes.steps.append(Systemctl(f"disable --now {match[1]}"))
            changes.remove(f"{UNITS}/{name}")


def _write_unit(changes: Changes, unit: str, text: str) -> None:
    path = f"{UNITS}/{unit}.service"
    if changes.read(path) == b"":
        raise CommandFailed(f"{unit} is masked: run `systemctl unmask {unit}` first")
    changes.write(path, text)


def _check_access(changes: Changes, file: AgentFile) -> None:
    machine = changes.machine
    if not machine.has_user(file.user):
        raise CommandFailed(f"run-as: this machine has no user {file.user}")
    templates = [source for entry in file.entries for source, _ in entry.templates]
    directories = [str(PurePath(target).parent) for entry in file.entries for target in entry.targets]
    for access, verb, paths in (("r", "read", [*file.tls_files, *templates]), ("w", "write", directories)):
        for path in paths:
            if machine.info(path) is None:
                raise CommandFailed(f"{path} does not exist")
            if not machine.can_access(file.user, path, access, is_sandboxed=False):
                raise CommandFailed(f"{file.user} cannot {verb} {path}", hint="Change its owner, or `run-as`.")


def _check_template(changes: Changes, path: str) -> None:
    """A malformed one must not replace a renderer that works."""
    import jinja2  # a large import

    try:
        jinja2.Environment().parse((changes.read(path) or b"").decode("utf-8-sig"))
    except UnicodeDecodeError:
        raise CommandFailed(f"{path}: a template must be UTF-8 text") from None
    except jinja2.TemplateSyntaxError as error:
        raise CommandFailed(f"{path}, line {error.lineno}: {error.message}") from None


def _inputs_digest(changes: Changes, request: Request, file: AgentFile, entry: Entry) -> str:
    """Covers what the entry reads only at its start. It reloads its certificates by itself."""
    templates = [changes.read(source) for source, _ in entry.templates]
    release = request.release
    return digest((release.version, release.path, _entry_unit(entry, file.user), file.variables, templates))


def _unit_of(entry: Entry) -> str:
    return f"{AGENT.unit}-{entry.command}-{entry.name}"


def _group_unit(units: list[str]) -> str:
    """It is not ordered after the entries, so the boot does not wait for them."""
    return f"""[Unit]
Description=kvorum agent
Wants={" ".join(f"{unit}.service" for unit in units)}

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/true

[Install]
WantedBy=multi-user.target
"""


def _entry_unit(entry: Entry, user: str) -> str:
    words = [entry.command, *entry.flag_words]
    if entry.command == RENDER:
        # The first check and reload have their own time limits.
        own = "Type=notify\nTimeoutStartSec=infinity\nExecReload=/bin/kill -HUP $MAINPID\n"
        if not entry.flags["cache"]:
            words.append(f"--cache={CACHES}/{entry.name}")
            own += f"CacheDirectory={PurePath(CACHES).name}/{entry.name}\nCacheDirectoryMode=0700\n"
    else:
        own = "Type=exec\n"
    if entry.command == RENDER or "--" not in entry.argument_words:
        # Log lines have their own priority. Other output is an error, unless it may be a program's.
        own += "SyslogLevel=err\n"
    directories = [str(PurePath(target).parent) for target in entry.targets]
    mounts = f"RequiresMountsFor={' '.join(map(quoted_path, directories))}\n" if directories else ""
    return f"""[Unit]
Description=kvorum agent: {entry.command} {entry.name}
PartOf={AGENT.unit}.service
After=network.target
StartLimitIntervalSec=0
{mounts}
[Service]
{own}User={user}
EnvironmentFile={VARIABLES_FILE}
ExecStart={AGENT.link}/bin/kvorumctl {" ".join(map(_quoted_word, [*words, *entry.argument_words]))}
KillMode=mixed
Restart=always
RestartSec=5s
RestartPreventExitStatus={EXIT_BAD_ARGUMENTS}
SuccessExitStatus={_EXIT_TERMINATED}
"""


def _quoted_word(word: str) -> str:
    """Returns one argument of ExecStart=, in which systemd expands nothing."""
    escapes = {"\\": "\\\\", '"': '\\"', "\n": "\\n", "\t": "\\t", "%": "%%", "$": "$$"}
    return f'"{word.translate(str.maketrans(escapes))}"'
