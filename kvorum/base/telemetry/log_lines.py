"""Encodes one line of the log, as JSON or separated by tabs."""

import orjson


def json_line(level: str, ts: str, caller: str, msg: str, fields: dict[str, object]) -> bytes:
    line = {"level": level, "ts": ts, "caller": caller, "msg": msg}
    return _fields_json({**line, **{_log_key(key): value for key, value in fields.items()}}) + b"\n"


def console_line(level: str, ts: str, caller: str, msg: str, fields: dict[str, object]) -> bytes:
    line = "\t".join((ts, level, caller, msg)).encode("utf-8", "backslashreplace")
    if fields:
        line += b"\t" + _fields_json({_log_key(key): value for key, value in fields.items()})
    return line + b"\n"


def _log_key(key: str) -> str:
    return key.replace("_", "-")


def _fields_json(value: dict[str, object]) -> bytes:
    try:
        return orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS)
    except orjson.JSONEncodeError:  # a nested value is invalid UTF-8 or too large an int
        return orjson.dumps({key: _encodable(item) for key, item in value.items()})


def _encodable(value: object) -> object:
    """Only the offending field becomes escaped text, so that the line keeps its level, time and message."""
    try:
        return orjson.loads(orjson.dumps(value, default=str, option=orjson.OPT_NON_STR_KEYS))
    except orjson.JSONEncodeError:
        return str(value).encode("utf-8", "backslashreplace").decode()
