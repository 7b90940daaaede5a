"""The commands `kvorum install`, `kvorum upgrade` and `kvorum uninstall`."""

import fcntl
import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

from kvorum import __version__
from kvorum.base.cli import main as cli
from kvorum.base.cli.commands import Command, CommandFailed, Invocation
from kvorum.base.cli.flags import BadFlag, HelpRequested, ParsedFlags, switch, text
from kvorum.base.cli.security_settings import is_security_setting
from kvorum.base.sizes import parse_size
from kvorum.base.telemetry.log import JOURNAL
from kvorum.base.telemetry.streams import STREAM_NAMES
from kvorum.install import output, own_files, peer_secret, plan, renewal, server_file, takeover
from kvorum.install.changes import Changes, Locking
from kvorum.install.configure import Request
from kvorum.install.execute import execute
from kvorum.install.host import Host, this_release
from kvorum.install.interfaces import EtcdOptions, Machine
from kvorum.install.layout import AGENT, GATEWAY, MEMBER, SERVERS, Role
from kvorum.node.datadir import DataDirError
from kvorum.node.flags import command_line
from kvorum.node.flags.table import FLAGS as MEMBER_FLAGS
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.backup.stores.urls import directory_of

MUTEX: Final = "/run/kvorum-install.lock"

_COMMON_FLAGS: Final = (
    switch("dry-run", "Validate everything and print the steps, but change nothing."),
    text("write-out", "Output format: simple or json.", "simple", "w", ("simple", "json")),
    switch("skip-lock", "Stop a member without the restart lock, and without checking the cluster's quorum."),
    switch("force", "Stop a member without the restart lock if the cluster grants none, but check the quorum."),
)
_FEATURES_UNUSED: Final = switch(
    "features-unused", "Go back to a release that lacks features whose use cannot be determined."
)
_INSTALL_FLAGS: Final = (
    *_COMMON_FLAGS,
    _FEATURES_UNUSED,
    switch("without-mtls", "Install a member or proxy that does not require client certificates."),
)
_MEMBER_FLAGS: Final = (
    switch("from-etcd", "Stop this machine's etcd, and take over its settings and data."),
    text("etcd-unit", "With --from-etcd, the systemd unit of etcd.", "etcd"),
    switch("leave-behind", "With --from-etcd, go ahead although etcd's v2 keys are not converted."),
    text("drop-directives", "With --from-etcd, directives of etcd's unit to do without, separated by commas."),
    switch("abort", "With --from-etcd, remove the member and start etcd again, unless kvorum's cluster exists."),
    text("cert", "With your own PKI, a client certificate for kvorumctl, restarts and snapshots."),
    text("key", "The private key of --cert."),
    text("cacert", "The CA bundle with which kvorumctl verifies the members; by default, --trusted-ca-file."),
)
_UPGRADE_FLAGS: Final = (*_COMMON_FLAGS, _FEATURES_UNUSED)
_REMOTE_PATH: Final = re.compile(r"[^/]+:.*")
_ROLES: Final = {
    "member": ("kvorum", "--address 10.0.0.10 --join 10.0.0.10,10.0.0.11,10.0.0.12 --cluster-secret cluster.pem"),
    "proxy": ("kvorum grpc-proxy start", "--address 10.0.0.20 --join 10.0.0.10,10.0.0.11 --credentials proxy0/"),
    "gateway": ("kvorum gateway start", "--endpoints 10.0.0.20:23790,10.0.0.21:23790"),
    "backup": ("kvorumctl backup follow", "--to /var/lib/kvorum-backup/main --encryption-key-file backup.keys"),
}
"""Each role's server, and an example of its flags."""

_INSTALL_SERVERS: Final = tuple(
    Command(
        name,
        f"Install a {name}. It takes the flags of `{server} --help`.",
        f"{__name__}:install",
        flags=_MEMBER_FLAGS if name == "member" else (),
        forwards_flags=True,
        example=example,
    )
    for name, (server, example) in _ROLES.items()
)
_INSTALL_AGENT: Final = Command(
    AGENT.name,
    "Run `kvorumctl render` and `kvorumctl register` for the entries of a file.",
    f"{__name__}:install_agent",
    flags=(text("file", f"The agent's file, which replaces {AGENT.settings_file}; by default that one.", short="f"),),
    long_help="Only the entries that have changed restart. Those that the file no longer has are removed.",
    example="--file agent.yaml",
)

INSTALL: Final = Command(
    "install",
    "Run a server under systemd with the defaults for production, or change its flags.",
    flags=_INSTALL_FLAGS,
    long_help="Given flags change, and omitted ones stay. An empty value removes a setting.",
    is_strict=True,
    commands=(*_INSTALL_SERVERS, _INSTALL_AGENT),
)
UPGRADE: Final = Command(
    "upgrade",
    "Switch this machine's units to the release that runs this command.",
    f"{__name__}:upgrade",
    flags=_UPGRADE_FLAGS,
    long_help="Members take turns under a lock, so upgrade them all at once. Upgrade proxies one after another.",
)
UNINSTALL: Final = Command(
    "uninstall",
    "Stop a member, proxy, gateway, backup or agent, and remove its unit. Data, settings and keys stay.",
    f"{__name__}:uninstall",
    "ROLE",
    _COMMON_FLAGS,
)
RENEW: Final = Command(
    "renew",
    "Renew the certificates of root and the backup on a member's machine, if they are due.",
    f"{__name__}:renew",
    flags=_COMMON_FLAGS[:2],
    long_help="kvorum-renew.timer runs this every day. They are due after half a year, or when their CA changes.",
)
ROOT: Final = Command("kvorum", "Run kvorum under systemd.", commands=(INSTALL, UPGRADE, UNINSTALL, RENEW))


def install(call: Invocation) -> None:
    role = _role_named(call.command.name)
    given = read_flags(role, call.flags.arguments)
    outcome = f"Installed the {role.name} with release {__version__}. Its settings are in {role.settings_file}."
    client = _client_files(call.flags) if role == MEMBER else {}
    etcd = _etcd_options(call.flags) if role == MEMBER else None

    def make_plan(changes: Changes, host: Host) -> None:
        request = Request(role, this_release(host), given, dict(os.environ), enables=True, client=client)
        if etcd is None:
            plan.install_role(changes, request)
        else:
            takeover.install(changes, request, etcd)

    if etcd and call.flags["abort"]:
        _run(call, "Removed the member, and started etcd.", lambda changes, _host: takeover.abort(changes, etcd.unit))
    else:
        _run(call, outcome, make_plan)


def install_agent(call: Invocation) -> None:
    call.require_arguments(0, "install agent takes no arguments: name its file with --file")
    file = call.flags["file"]
    if "file" in call.flags.changed and not Path(file).is_file():
        raise BadFlag(f"--file: {file!r} is not a file")
    for name in call.flags.changed - {"file", "dry-run", "write-out"}:
        raise BadFlag(f"--{name} is only for servers")
    outcome = f"Installed the agent with release {__version__}. Its settings are in {AGENT.settings_file}."
    _run(call, outcome, lambda changes, host: plan.install_agent(changes, this_release(host), file))


def _client_files(flags: ParsedFlags) -> dict[str, str]:
    files = {name: flags[name] for name in own_files.CLIENT_FLAGS if name in flags.changed}
    if ("cert" in files) != ("key" in files) or not all(path and path.isprintable() for path in files.values()):
        raise BadFlag("--cert and --key go together, and like --cacert they need a path")
    return {name: os.path.normpath(Path(path).absolute()) for name, path in files.items()}


def _etcd_options(flags: ParsedFlags) -> EtcdOptions | None:
    if not flags["from-etcd"]:
        for name in flags.changed & {"etcd-unit", "leave-behind", "drop-directives", "abort"}:
            raise BadFlag(f"--{name} requires --from-etcd")
        return None
    if not re.fullmatch(r"\w[\w:.@-]*", flags["etcd-unit"], re.ASCII):
        raise BadFlag("--etcd-unit must be the name of one unit")
    unit = flags["etcd-unit"] if "etcd-unit" in flags.changed else ""
    dropped = [key.strip("= ") for key in flags["drop-directives"].split(",") if key]
    return EtcdOptions(unit, flags["leave-behind"], dropped)


def upgrade(call: Invocation) -> None:
    call.require_arguments(0, "upgrade takes no arguments: it covers all roles on this machine")
    outcome = f"This machine now has release {__version__}."
    _run(call, outcome, lambda changes, host: plan.upgrade(changes, this_release(host)))


def uninstall(call: Invocation) -> None:
    role = _role_named(" ".join(call.flags.arguments))
    _run(call, f"Uninstalled the {role.name}.", lambda changes, _host: plan.uninstall(changes, role))


def renew(call: Invocation) -> None:
    call.require_arguments(0, "renew takes no arguments")
    _run(call, "The certificates are up to date.", lambda changes, _host: renewal.renew(changes))


def _role_named(name: str) -> Role:
    roles = {role.name: role for role in (*SERVERS, AGENT)}
    if name not in roles:
        raise BadFlag(f"ROLE must be one of {', '.join(roles)}")
    return roles[name]


def read_flags(role: Role, words: Sequence[str]) -> dict[str, str]:
    """The server's flags, with absolute paths. Raises BadFlag and HelpRequested."""
    names = MEMBER_FLAGS.keys() if role == MEMBER else [flag.name for flag in server_file.FLAGS[role]]
    removals = {f"--{name}=": name for name in names if f"--{name}=" in words}  # A number's parser would reject these.
    words = [word for word in words if word not in removals]
    words = _with_sizes_in_bytes(words)
    given = _read_member_flags(words) if role == MEMBER else server_file.parse_words(role, words).texts
    given |= dict.fromkeys(removals.values(), "")
    stored = {name: _stored_value(role, name, value) for name, value in given.items()}
    if role == GATEWAY and stored.get("standby-endpoints") == "":  # Only the probes of two clusters use these.
        return dict.fromkeys(own_files.CLIENT_FLAGS, "") | stored
    return stored


def _with_sizes_in_bytes(words: Sequence[str]) -> list[str]:
    """Converts a size with a unit for the flags that, like etcd's, take only a number."""
    converted = list(words)
    for index, word in enumerate(words):
        flag, equals, value = word.rpartition("=")
        name = flag if equals else words[index - 1] if index else ""
        if re.fullmatch(r"--?[\w-]+-bytes", name) and re.fullmatch(r"[\d.]+ ?([kmgt]i?b|[kmgt]i|b)", value.lower()):
            try:
                converted[index] = f"{flag}{equals}{parse_size(value)}"
            except ValueError as error:
                raise BadFlag(f"{name} {error}") from None
    return converted


def _stored_value(role: Role, name: str, value: str) -> str:
    """Returns a flag's value as the unit needs it, which runs in another directory. Raises BadFlag."""
    if not value.isprintable():
        raise BadFlag(f"--{name} has a character that is not printable UTF-8 text")
    is_path = name in (*role.inputs, "data-dir", "wal-dir")
    if not value:
        is_protected = is_path or name in ("address", "join", "endpoints", "to") or is_security_setting(name)
        is_removable = name == "audit-log-path" or (role == MEMBER and name in peer_secret.STEP_FLAGS)
        if is_protected and not is_removable:  # An unset shell variable must not remove a protection.
            raise BadFlag(f"--{name} is empty; to remove this setting, edit {role.settings_file}")
        return value
    if name in ("data-dir", "wal-dir") and _REMOTE_PATH.fullmatch(value):
        raise BadFlag(f"--{name} must be a directory on this machine")
    if is_path or (name == "audit-log-path" and value not in (JOURNAL, *STREAM_NAMES)):
        return os.path.normpath(Path(value).absolute())
    if name == "to":
        return _stored_store(value)
    return value


def _stored_store(url: str) -> str:
    try:
        directory = directory_of(url)
    except BackupError as error:
        raise BadFlag(f"--to: {error}") from None
    if directory and not url.lower().startswith("file:") and _REMOTE_PATH.fullmatch(url):
        raise BadFlag("--to names another machine: mount its directory, or use s3://BUCKET/PREFIX")
    return os.path.normpath(directory) if directory else url


def _read_member_flags(words: Sequence[str]) -> dict[str, str]:
    texts: dict[str, str] = {}
    try:
        parsed = command_line.read_command_line(words, texts)
    except command_line.UsageError as error:
        raise BadFlag(str(error)) from None
    except command_line.HelpRequested:
        raise HelpRequested from None
    if parsed.rest:
        raise BadFlag("an argument has no flag; a boolean flag takes its value after =")
    for name in (*parsed.ignored, *texts.keys() & {"config-file", "version"}):
        raise BadFlag(f"--{name} is not a setting for {MEMBER.settings_file}, which the unit reads")
    return texts


def _run(call: Invocation, outcome: str, make_plan: Callable[[Changes, Host], None]) -> None:
    if call.flags["write-out"] not in ("simple", "json"):
        raise BadFlag("-w, --write-out must be simple or json")
    if os.geteuid():
        raise CommandFailed(f"`{call.name}` needs root")
    if not Path("/run/systemd/system").is_dir():
        raise CommandFailed(
            "systemd is not running on this machine", hint="Start the servers by hand, or in containers."
        )
    os.umask(0o022)
    try:
        fcntl.flock(os.open(MUTEX, os.O_RDONLY | os.O_CREAT, 0o600), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise CommandFailed("another install, upgrade or uninstall is running on this machine") from None
    host = Host()
    dry_run = call.flags["dry-run"]
    is_json = call.flags["write-out"] == "json"
    changes = changes_for(call, host)
    with redirect_stdout(sys.stderr if is_json else sys.stdout):
        try:
            make_plan(changes, host)
            print(output.introduction(changes, dry_run=dry_run), flush=True)
            execute(changes.steps, dry_run=dry_run)
        except (BackupError, DataDirError) as error:
            raise CommandFailed(str(error)) from None
    if is_json:
        print(output.as_json(changes, dry_run=dry_run))
    else:
        print(output.conclusion(changes, outcome, dry_run=dry_run))


def changes_for(call: Invocation, machine: Machine) -> Changes:
    """Returns an empty plan with the command's overrides."""
    if _is_set(call.flags, "skip-lock"):
        locking = Locking.SKIPPED
    elif _is_set(call.flags, "force"):
        locking = Locking.IF_GRANTED
    else:
        locking = Locking.REQUIRED
    return Changes(
        machine,
        locking=locking,
        without_mtls=_is_set(call.flags, "without-mtls"),
        features_unused=_is_set(call.flags, "features-unused"),
    )


def _is_set(flags: ParsedFlags, name: str) -> bool:
    return name in flags.definitions and bool(flags[name])


def main() -> None:
    cli.main(ROOT)
