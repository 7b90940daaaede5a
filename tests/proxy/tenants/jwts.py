"""Builds JWTs with a dummy signature."""

import base64

import orjson


def make_jwt(header: object, claims: object) -> str:
    parts = [base64.urlsafe_b64encode(orjson.dumps(part)).rstrip(b"=").decode() for part in (header, claims)]
    return ".".join([*parts, "signature"])
