"""Validates the new settings of a proxy, gateway or backup, and plans the files that they need."""

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import (
    credentials,
    defaults,
    env_file,
    files,
    history,
    member_file,
    mistakes,
    proxy_credentials,
    sandbox,
    server_file,
)
from kvorum.install.changes import Changes
from kvorum.install.configure import Configured, Request, Settings, accepted_settings, merge, with_defaults
from kvorum.install.interfaces import Values
from kvorum.install.layout import BACKUP, MEMBER, PROXY, Role
from kvorum.install.record import Record
from kvorum.install.units import Unit, write_unit
from kvorum.node.config import Config
from kvorum.proxy.server.command import PASSWORD_VARIABLE
from kvorum.tools.backup.stores.urls import AZURE_SCHEMES, directory_of


def configure(changes: Changes, request: Request, unit: Unit, record: Record) -> Configured:
    """Plans the server's files. Raises CommandFailed if the new settings are invalid or unsafe."""
    machine = changes.machine
    role = request.role
    given = request.given
    environ = request.environ
    text = changes.text(role.settings_file)
    old = server_file.read(role, text)
    local_member = _local_member(changes) if role == BACKUP else None
    is_first = "FLAGS" not in env_file.read(text)
    base = {}
    if role == PROXY and (is_first or not record.version):
        base["drain-period"] = "auto"
    if is_first:
        base |= _first_connection(role, {**old, **given}, environ, local_member)
    values = with_defaults(role, unit, base | old, given, machine.memory_bytes, is_first=is_first)
    settings = Settings(old, given, values, is_first)
    _check_settings(changes, role, settings)
    accepted = accepted_settings(request, record, settings)
    mistakes.report(changes, mistakes.in_server(values), accepted, values)

    passed = _passed_variables(values if is_first else given, environ)
    existing = _provide_certificate(changes, role, unit, values, local_member) if local_member else values
    variables = merge(unit.variables(changes), passed)
    findings = machine.check_server(role, existing, variables, has_new_store="to" in given)
    mistakes.report(changes, findings.mistakes, accepted, values)
    if given and "credentials" in values:  # A fault of the members must not block an upgrade.
        proxy_credentials.check(changes, old, values, variables)
    values |= files.place_inputs(changes, role, unit, existing, old, given)
    sandbox.provide(changes, role, unit, values, findings)
    outputs = files.place_outputs(changes, role, unit, values, given)
    changes.write(role.settings_file, env_file.edit(server_file.edit(role, text, values), passed), "root")
    write_unit(changes, role, unit, outputs)
    values_and_variables = values | server_file.other_variables(role, changes.text(role.settings_file))
    history.report(changes, role, record, old | server_file.other_variables(role, text), values_and_variables)

    paths = tuple(values[name] for name in role.inputs_read_once if values.get(name))
    inputs = sorted(unit.variables(changes).items()), [changes.read(path) for path in paths]
    return Configured(inputs, _health_url(role, values), files=paths, settings=history.for_record(values_and_variables))


def _local_member(changes: Changes) -> Config | None:
    """Returns the settings of this machine's member, if it has a cluster secret."""
    data = changes.read(MEMBER.settings_file) or b""
    secret = member_file.read(data).get("cluster-secret")
    return member_file.parse(data).config if secret and changes.read(secret) else None


def _first_connection(role: Role, chosen: Values, environ: Values, member: Config | None) -> dict[str, str]:
    """Returns the defaults that a server takes from the member beside it, or else from the operator's shell."""
    if member is None:
        return server_file.from_variables(role, environ)
    values = defaults.metrics(role, {"address": member.advertise_client_urls[0].host})
    if chosen.keys() & {"cacert", "cert"}:
        return values | server_file.from_variables(role, environ)
    return values | credentials.connection_flags(role.files_dir, member)


def _check_settings(changes: Changes, role: Role, settings: Settings) -> None:
    """Applies the installer's own rules, which the servers do not have."""
    old, given, values, is_first = settings
    if values.get("drain-period") == "auto" and "credentials" not in values:
        changes.notes.append("Without --credentials, the proxy drains only with a period, such as --drain-period=30s.")
    adds_key = "encryption-key-file" in given and "encryption-key-file" not in old
    if adds_key and old.get("to", "") == values.get("to") and changes.machine.unit(role.unit).is_running:
        raise CommandFailed("an existing backup cannot be encrypted: also give another --to")
    if role == BACKUP and "to" not in values:
        raise CommandFailed(f"a backup needs --to, such as {role.state_dir}/main or s3://BUCKET/PREFIX")
    if is_first:
        defaults.check_first_flags(role, values, without_mtls=changes.without_mtls)


def _provide_certificate(changes: Changes, role: Role, unit: Unit, values: Values, member: Config) -> Values:
    """Issues the backup's certificate from the member's secret, unless the operator has given it another.

    Returns the settings without the issued files, which may not exist before the plan has run.
    """
    own = credentials.connection_flags(role.files_dir, member)
    if values.get("cert") == own["cert"]:
        credentials.provide(changes, member, unit.user)
        return {name: value for name, value in values.items() if name not in ("cacert", "cert", "key")}
    if "cert" in values:
        flags = " ".join(server_file.to_words(own)[:3])
        changes.notes.append(
            f"kvorum does not renew {values['cert']}. To change that, run `kvorum install backup {flags}`."
        )
    return values


def _passed_variables(flags: Values, environ: Values) -> dict[str, str]:
    """Returns the caller's variables that go with these flags, because a command line must not hold their secrets."""
    prefixes = []
    if "operator-user" in flags:
        prefixes.append(PASSWORD_VARIABLE)
    if "to" in flags and directory_of(flags["to"]) is None:
        prefixes.append(_variable_prefix(flags["to"]))
    passed = {name: value for name, value in environ.items() if name.startswith(tuple(prefixes))}
    if "AWS_ACCESS_KEY_ID" in passed:  # The stored token belongs to the old key.
        return {"AWS_SESSION_TOKEN": ""} | passed
    return passed


def _variable_prefix(bucket_url: str) -> str:
    scheme = bucket_url.partition(":")[0].lower()
    if scheme == "gs":
        return "GOOGLE_"
    return "AZURE_" if scheme in AZURE_SCHEMES else "AWS_"


def _health_url(role: Role, values: Values) -> str:
    """Returns the URL of the server's health check, or "" if it has none on plain HTTP."""
    address = values.get(defaults.METRICS[role].flag, "").removeprefix("http://").rstrip("/")
    if not address or "://" in address:
        return ""
    return f"http://{address}{role.health_path}"
