"""Reads a client's arguments from kvorumctl's environment variables, such as those of an issued `env` file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvorum.base.cli.client_variables import variables_of
from kvorum.base.cli.flags import BOOL, parse_value
from kvorum.client.settings import TLS


def client_arguments(environ: Mapping[str, str], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the keyword arguments of a client. Raises ValueError."""
    arguments: dict[str, Any] = {"keyspace": _value(environ, "keyspace")}
    if "endpoints" not in overrides:
        if _value(environ, "discovery-srv"):
            raise ValueError("the client has no DNS discovery: unset ETCDCTL_DISCOVERY_SRV, or pass `endpoints`")
        if endpoints := _value(environ, "endpoints"):
            arguments["endpoints"] = [endpoint.strip() for endpoint in endpoints.split(",") if endpoint.strip()]
    if "tls" not in overrides:
        arguments["tls"] = _tls(environ)
    if not overrides.keys() & {"user", "token"}:
        if token := _value(environ, "auth-jwt-token"):
            arguments["token"] = token
        else:
            password = overrides.get("password") or _value(environ, "password")
            arguments["user"], arguments["password"] = _login(environ, "user", password)
    if "keyspace_user" not in overrides:
        password = overrides.get("keyspace_password")
        arguments["keyspace_user"], arguments["keyspace_password"] = _login(environ, "keyspace-user", password)
    return {**arguments, **overrides}


def _value(environ: Mapping[str, str], flag_name: str) -> str | None:
    """An empty variable counts as unset."""
    return next(filter(None, map(environ.get, variables_of(flag_name))), None)


def _switch(environ: Mapping[str, str], flag_name: str, *, default: bool) -> bool:
    text = _value(environ, flag_name)
    try:
        return default if text is None else bool(parse_value(BOOL, text))
    except ValueError:
        raise ValueError(f"{' or '.join(variables_of(flag_name))} must be true or false") from None


def _tls(environ: Mapping[str, str]) -> TLS | None:
    verify = not _switch(environ, "insecure-skip-tls-verify", default=False)
    tls = TLS(_value(environ, "cacert"), _value(environ, "cert"), _value(environ, "key"), verify=verify)
    may_be_plain = _switch(environ, "insecure-transport", default=True)
    return None if tls == TLS() and may_be_plain else tls


def _login(environ: Mapping[str, str], flag_name: str, password: str | None) -> tuple[str | None, str | None]:
    """The variable has NAME:PASSWORD, or only a name if the password is given separately."""
    name = _value(environ, flag_name)
    if name is None:
        return None, None
    if not password:
        name, _, password = name.partition(":")
    if not password:
        raise ValueError(f"{' or '.join(variables_of(flag_name))} has no password: use NAME:PASSWORD")
    return name, password
