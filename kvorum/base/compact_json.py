"""The standard library's JSON in the form that orjson has, for kvorumctl, which must install without a compiler.

The servers use orjson, which is faster. Code that runs in both takes either module as a `JsonLibrary`.
"""

import json
from typing import Any, Final, NoReturn, Protocol


class JsonLibrary(Protocol):
    def dumps(self, value: Any, /) -> bytes: ...

    def loads(self, text: bytes, /) -> Any: ...


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_DECODER: Final = json.JSONDecoder(parse_constant=_reject_constant)


def dumps(value: Any, /) -> bytes:
    """Returns the value as UTF-8 without spaces. Raises ValueError for NaN, and for text that is not Unicode."""
    return _ENCODER.encode(value).encode()


def loads(text: bytes | str, /) -> Any:
    """Returns the value of strictly valid JSON. Raises ValueError."""
    decoded = text if isinstance(text, str) else text.decode()
    try:
        value = _DECODER.decode(decoded)
        if "\\u" in decoded:
            dumps(value)  # rejects half of a surrogate pair, which no output could hold
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    return value
