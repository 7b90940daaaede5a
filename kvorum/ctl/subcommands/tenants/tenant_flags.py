"""A tenant's weight, identities, revocations and limits: from the flags of `kvorumctl keyspace`, and as its output."""

from __future__ import annotations

from collections.abc import Callable, MutableSequence, Sequence
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.net.urls import is_authority
from kvorum.base.tenancy.tenant_settings import settings_error
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.setting_values import NUMBERS
from kvorum.pb.operator_pb2 import RevokedCertificate, Settings

LIMITS: Final = ("requests_per_second", "write_bytes_per_second", "read_bytes_per_second", "watches")


def settings_from_flags(context: OperatorContext, base: Settings | None = None) -> Settings:
    """As `OperatorContext.settings`, with the tenant's flags. Raises CommandFailed."""
    settings = context.settings(base)
    flags = context.flags

    def values(flag: str) -> Sequence[str]:
        if flag in flags.changed and not flags[flag]:
            raise _bad_argument(f"--{flag} must not be empty")
        return flags[flag] if flag in flags.changed else ()

    for flag, (field, parse) in NUMBERS.items():
        if flag in flags.changed:
            try:
                setattr(settings, field, parse(flags[flag]))
            except ValueError as cause:
                raise _bad_argument(f"--{flag} {cause}") from None
    if "weight" in flags.changed and settings.weight == 1:
        settings.weight = 0  # the default needs no upgrade
    common_names = [*settings.common_names, *values("common-name")]
    _edit(settings.common_names, "common name", values("common-name"), values("remove-common-name"))
    added, removed = ([name.strip().lower() for name in values(flag)] for flag in ("authority", "remove-authority"))
    _edit(settings.authorities, "authority", added, removed)
    revoked = settings.revoked_certificates
    for serial_number in dict.fromkeys(text.upper().replace(":", "") for text in values("unrevoke-certificate")):
        matches = [item for item in revoked if item.serial_number.lstrip("0") == serial_number.lstrip("0")]
        if not matches:
            raise CommandFailed(f'the keyspace has no revoked certificate with the serial number "{serial_number}"')
        for item in matches:
            revoked.remove(item)
    for path in values("revoke-certificate"):
        certificate = read_certificate(path, common_names, context.host.warn)
        if all(item.digest != certificate.digest for item in revoked):
            revoked.append(certificate)
    if (error := settings_error(settings)) is not None:
        raise _bad_argument(error)
    for authority in added:
        if not is_authority(authority):
            context.host.warn(f'Warning: the authority "{authority}" is not a valid host, so no client will match it.')
    return settings


def _edit(identities: MutableSequence[str], kind: str, added: Sequence[str], removed: Sequence[str]) -> None:
    for value in dict.fromkeys(removed):
        if value not in identities:  # a typing error must not look like a successful removal
            raise CommandFailed(f"the keyspace does not have the {kind} {value!r}")
        identities.remove(value)
    for value in added:
        if value.encode(errors="replace").decode() != value:
            raise _bad_argument(f"the {kind} {value!r} is not valid UTF-8")
        if value not in identities:
            identities.append(value)


def read_certificate(path: str, common_names: Sequence[str], warn: Callable[[str], None]) -> RevokedCertificate:
    from kvorum.ctl.certificate_files import read_client_certificate  # a large import

    entry, mark = read_client_certificate(path, common_names, "--revoke-certificate: ")
    if entry.name and entry.name not in common_names and mark is None:
        warn(
            f"Warning: the keyspace does not have the common name {entry.name!r} of {path}. "
            "Other keyspaces still accept it."
        )
    return RevokedCertificate(digest=entry.digest, serial_number=entry.serial_number)


def _bad_argument(text: str) -> CommandFailed:
    return CommandFailed(text, EXIT_BAD_ARGUMENTS)


def tenant_fields(settings: Settings) -> dict[str, Any]:
    return {
        "weight": settings.weight or 1,
        "common_names": list(settings.common_names),
        "authorities": list(settings.authorities),
        "revoked_certificates": [item.serial_number for item in settings.revoked_certificates],
        "revoked_names": list(settings.revoked_names),
        **{name: getattr(settings, name) for name in LIMITS},
    }
