"""Warnings about values that are valid but probably mistyped, such as 3m for three months, or a size without a unit."""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.durations import duration_in_words
from kvorum.base.sizes import parse_size
from kvorum.base.times import parse_period_ns

MAX_LISTED: Final = 20

_Kind = tuple[Callable[[str], float], Callable[[float], str], str]
"""The parser, the wording of a value, and the advice."""

_HOUR_NS: Final = 3600 * 10**9
_PERIOD: Final[_Kind] = parse_period_ns, duration_in_words, "Days are d, as in 90d; months have no unit."
_SIZE: Final[_Kind] = parse_size, "{} bytes".format, "Larger units are MiB and GiB."
_RATE: Final[_Kind] = float, lambda rate: f"one call in {1 / rate:.4g} seconds", "0 means no limit."

_MINIMUMS: Final = {
    "retention": (_PERIOD, _HOUR_NS, "the backup's older history is deleted for good"),
    "auto-compaction-retention": (_PERIOD, _HOUR_NS // 12, "the keyspace's older history is deleted for good"),
    "validity": (_PERIOD, _HOUR_NS, "after that, servers reject the certificate"),
    "spread": (_PERIOD, _HOUR_NS, "the certificates expire almost together"),
    "expires-within": (_PERIOD, _HOUR_NS, "certificates that expire later are not listed"),
    "quota": (_SIZE, 1_000_000, "beyond that, the keyspace rejects writes (NOSPACE)"),
    "write-bytes-per-second": (_SIZE, 10_000, "proxies will reject most of the tenant's writes"),
    "read-bytes-per-second": (_SIZE, 10_000, "proxies will reject most of the tenant's reads"),
    "requests-per-second": (_RATE, 1, "proxies will reject most of the tenant's calls"),
}
"""By flag: its kind, its smallest ordinary value other than 0, and the effect of a smaller one."""

_LIST_SYNTAX: Final = re.compile(r"""[#",;=*\[\]{}]|^['`\u2018\u201c\s-]|[':\s]$""")


def value_warnings(flags: ParsedFlags) -> Iterator[str]:
    for flag in sorted(flags.changed & _MINIMUMS.keys()):
        if warning := value_warning(flag, flags[flag]):
            yield f"Warning: --{flag}={warning}"
    if "common-name" in flags.changed:
        yield from name_warnings(flags["common-name"])


def value_warning(flag: str, text: str) -> str | None:
    """A sentence that begins with the value."""
    if flag not in _MINIMUMS:
        return None
    (parse, in_words, advice), minimum, effect = _MINIMUMS[flag]
    try:
        value = parse(text)
    except ValueError:  # The command validates its flags, and may accept further forms.
        return None
    return f"{text} means {in_words(value)}: {effect}. {advice}" if 0 < value < minimum else None


def name_warnings(names: Iterable[str], *, are_lines: bool = False) -> Iterator[str]:
    """A space in an argument was quoted on purpose, but in a file's line it usually separates columns."""
    suspects = [name for name in names if _LIST_SYNTAX.search(name) or (are_lines and " " in name)]
    for name in suspects[:MAX_LISTED]:
        subject = "line" if are_lines else "argument"
        yield f"Warning: this whole {subject} is taken as one exact name: {name if name.isprintable() else repr(name)}"
    if len(suspects) > MAX_LISTED:
        yield f"Warning: the same applies to {len(suspects) - MAX_LISTED} more."
