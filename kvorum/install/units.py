"""Derives a role's systemd unit from the release's template and the operator's version."""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import env_file, mounts
from kvorum.install.changes import Changes, is_unedited, stamped
from kvorum.install.interfaces import Release
from kvorum.install.layout import ETCD_DROP_IN, GATEWAY, MANUAL_PREFIX, MEMBER, Role

BIND_CAPABILITY: Final = "CAP_NET_BIND_SERVICE"

_NAME: Final = r"/bin/(kvorum(?:ctl|-snapshot)?)"
_PROGRAM: Final = re.compile(rf'^(ExecStart=.*?)(?:"/[^"\n]*{_NAME}"|/\S*{_NAME}(?!\S))', re.MULTILINE)


class Unit(NamedTuple):
    text: str
    drop_ins: dict[str, str]
    """The operator's, by path."""

    def values(self, key: str) -> list[str]:
        """The assignments that count: an empty one resets those before it."""
        found: list[str] = []
        for text in (self.text, *self.drop_ins.values()):
            for value in re.findall(rf"^[ \t]*{key}[ \t]*=(.*)", text.replace("\\\n", " "), re.MULTILINE):
                found = [*found, value.strip()] if value.strip() else []
        return found

    @property
    def user(self) -> str:
        return (self.values("User") or ["root"])[-1]

    def _words(self, key: str) -> list[str]:
        return env_file.split_words(" ".join(self.values(key)))

    @property
    def groups(self) -> list[str]:
        return self._words("Group")[-1:] + self._words("SupplementaryGroups")

    @property
    def has_own_mounts(self) -> bool:
        """Whether the operator has changed the paths that it sees, which the installer cannot evaluate."""
        mounts = self.values("(?:LoadCredential\\w*|Bind\\w*Paths)")
        return bool(mounts) or self.values("ProtectHome")[-1:] != ["yes"]

    @property
    def writable_directories(self) -> list[str]:
        directories = [path.lstrip("-+") for path in self._words("ReadWritePaths")]
        for key, parent in (("Runtime", "/run"), ("Runtime", "/var/run"), ("State", "/var/lib"), ("Logs", "/var/log")):
            directories += [f"{parent}/{name.partition(':')[0]}" for name in self._words(f"{key}Directory")]
        return [*directories, "/tmp", "/var/tmp"]

    @property
    def may_bind_privileged_ports(self) -> bool:
        is_bounded = any("CapabilityBoundingSet" in text for text in (self.text, *self.drop_ins.values()))
        if is_bounded and not self._has_capability("CapabilityBoundingSet"):
            return False
        return self.user in ("root", "0") or self._has_capability("AmbientCapabilities")

    def _has_capability(self, key: str) -> bool:
        """A line with `~` removes the listed capabilities, from all of them if it is the first line or lists none."""
        has_it = False
        for index, line in enumerate(self.values(key)):
            is_listed = BIND_CAPABILITY in line.upper()
            if not line.startswith("~"):
                has_it = has_it or is_listed
            else:
                has_it = (has_it or index == 0 or line == "~") and not is_listed
        return has_it

    def memory_limit_bytes(self, machine_bytes: int) -> int:
        """Returns the lowest of its memory limits, or 0 if it has none. systemd ignores an invalid one."""
        limits = []
        for key in ("MemoryMax", "MemoryHigh", "MemoryLimit"):
            last = (self.values(key) or [""])[-1]
            if match := re.fullmatch(r"(\d+(?:\.\d+)?) *([KMGT%]?)", last):
                unit = machine_bytes / 100 if match[2] == "%" else 1024 ** " KMGT".index(match[2] or " ")
                limits.append(int(float(match[1]) * unit))
        return min(limits, default=0)

    def variables(self, changes: Changes) -> dict[str, str]:
        words = self._words("Environment")
        variables = {name: value for name, _, value in (word.partition("=") for word in words)}
        for path in self.values("EnvironmentFile"):
            variables |= env_file.read(changes.text(path.removeprefix("-")))
        return variables

    def arguments(self, program: str, variables: Mapping[str, str]) -> list[str]:
        """Returns the words after this program in ExecStart=, with its variables expanded as by systemd."""
        words = self._words("ExecStart")
        position = next((index for index, word in enumerate(words) if word.endswith(f"/bin/{program}")), len(words))
        arguments = []
        for word in words[position + 1 :]:
            if re.fullmatch(r"\$\w+", word):
                arguments += env_file.split_words(variables.get(word[1:], ""))
            else:
                arguments.append(re.sub(r"\$\{(\w+)\}", lambda match: variables.get(match[1], ""), word))
        return arguments


def unit_for(changes: Changes, release: Release, role: Role) -> Unit:
    """An edited unit keeps everything but its program's directory, and the user that it had from the template."""
    if changes.read(role.unit_file) == b"":
        raise CommandFailed(f"{role.unit} is masked: run `systemctl unmask {role.unit}` first")
    old, template = changes.text(role.unit_file), _adapt(release.templates[f"{role.unit}.service"], role)
    text = _adapt(old, role)
    if not old or is_unedited(old) or text == template:
        text = stamped(template)
    elif text != old:
        changes.notes.append(f"{role.unit_file} keeps your edits, so it does not get those of later releases.")
    unit = installed_unit(changes, role)._replace(text=text)
    _check_command(unit, role)
    return unit


def installed_unit(changes: Changes, role: Role) -> Unit:
    paths = [f"{role.unit_file}.d/{name}" for name in changes.machine.entries(f"{role.unit_file}.d")]
    if role == MEMBER and changes.read(ETCD_DROP_IN):  # This plan may be the one that writes it.
        paths = sorted({*paths, ETCD_DROP_IN})
    drop_ins = {path: changes.text(path) for path in paths if path.endswith(".conf") and path != role.drop_in}
    return Unit(changes.text(role.unit_file), drop_ins)


def _adapt(text: str, role: Role) -> str:
    if f"{role.link}/bin/" not in text:  # Once the unit is adopted, its user is the operator's choice.
        text = re.sub(r"(?m)^User=kvorum(?=\s*$)", f"User={role.user}", text)
    return _PROGRAM.sub(lambda match: f"{match[1]}{role.link}/bin/{match[2] or match[3]}", text)


def _check_command(unit: Unit, role: Role) -> None:
    """Raises CommandFailed if ExecStart= bypasses the installed release or settings."""
    needed = [f"{role.link}/bin/"]
    if role.is_server:
        needed.append(role.settings_file if role == MEMBER else "$FLAGS")
    if not all(text in " ".join(unit.values("ExecStart")) for text in needed):
        path = max((path for path, text in unit.drop_ins.items() if "ExecStart=" in text), default=role.unit_file)
        raise CommandFailed(
            f"the ExecStart= in {path} must use {' and '.join(needed)}",
            hint=f"Edit or remove it, and run this command again. {role.link} takes the place of {MANUAL_PREFIX}.",
        )


def quoted_path(path: str) -> str:
    """Returns a path as one word of a unit file."""
    return f'"{path.replace("%", "%%")}"'


class Outputs(NamedTuple):
    """Where a unit writes."""

    directories: Sequence[str]
    """Those outside the unit's own, which its sandbox must make writable."""
    mount_points: Mapping[str, str]
    """By directory."""
    access: str = ""
    """Further directives that the unit needs to reach them."""


def write_unit(changes: Changes, role: Role, unit: Unit, outputs: Outputs) -> None:
    # A gateway keeps its connections in this store during a restart. systemd sets the variable only since version 254.
    text = "[Service]\nFileDescriptorStoreMax=1\nEnvironment=FDSTORE=1\n" if role == GATEWAY else ""
    if quoted := " ".join(map(quoted_path, outputs.directories)):
        # With `-`, the wait for a mount can start although the directory on it is missing.
        writable = [f"-{path}" if path in outputs.mount_points else path for path in outputs.directories]
        text += f"[Unit]\nRequiresMountsFor={quoted}\n"
        text += f"[Service]\nReadWritePaths={' '.join(map(quoted_path, writable))}\n"
    text += mounts.drop_in_text(outputs.mount_points) + outputs.access
    if text:
        changes.write(role.drop_in, f"# kvorum overwrites this file. Put your own settings in another one.\n{text}")
    else:
        changes.remove(role.drop_in)
    changes.write(role.unit_file, unit.text)
