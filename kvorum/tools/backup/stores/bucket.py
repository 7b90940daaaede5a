"""Stores a backup's objects in a cloud bucket, through the library obstore. Only S3 is tested.

A put is conditional, so it never replaces an object, and an object is deleted only at the caller's request. Most of
this module translates obstore's errors, whose HTTP status is only in their text. Timeouts, network errors, throttling
and most 5xx responses become StoreUnavailable, which callers retry, and an exceeded quota becomes StoreFull. A denial
is temporary only for DENIAL_S, and only if that kind of call has worked before. Other errors and invalid AWS variables
are permanent. Credentials are removed from every message.
"""

from __future__ import annotations

import asyncio
import contextlib
import html
import ipaddress
import os
import re
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import obstore.store
from obstore import exceptions

from kvorum.tools.backup.interfaces import (
    BackupError,
    DamagedObject,
    MissingObject,
    ObjectExists,
    StoreFull,
    StoreUnavailable,
)
from kvorum.tools.backup.stores.envelope import MAX_SEALED_BYTES

if TYPE_CHECKING:
    from obstore.store import RetryConfig

# obstore has one timeout for all requests, too long for a manifest or too short for a huge revision. Each call here
# has its own instead, which grows with the object.
TIMEOUT_S: Final = 30.0
LISTING_FACTOR: Final = 10
"""A page of a listing gets this many times the timeout, since it may have to pass days of delete markers."""
MIN_BYTES_PER_S: Final = 100_000
_OBSTORE_TIMEOUT: Final = timedelta(days=1)
# obstore would retry for three minutes, without a log line. The caller reports a failure, then retries.
_RETRIES: Final[RetryConfig] = {"max_retries": 3, "retry_timeout": timedelta(seconds=10)}

DENIAL_S: Final = 60.0
"""How long a call that has worked before may be denied, as while credentials or a policy are replaced. The process
then exits, since only a new one gets new credentials from the environment."""

_HEADER_VARIABLES: Final = (
    *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"),
)
_ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ENDPOINT: Final = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:.]+\])(?::(\d{1,5}))?(/[\w./-]*)?", re.ASCII)

_CAUSE: Final = re.compile(
    r'kind: \w+,\s+message: "([^"]+)"|(failed to lookup address[^"]*)|(InvalidCertificate)\(\s*(\w+)'
)
"""This pattern finds the system's error, or one of DNS or TLS, in obstore's dump of an error's causes."""
_WRONG_REGION: Final = "Received redirect without LOCATION"
_NO_CA: Final = "No CA certificates were loaded"
_STATUS: Final = re.compile(r"status code: (\d{3})([A-Za-z ]*)")
_ERROR_CODE: Final = re.compile(r"<Code>([\w.]{1,64})</Code>")
_SECRET_VARIABLE: Final = re.compile(r"(AWS|AZURE|GOOGLE)_.*(KEY|KEY_ID|KEY_BASE64|SECRET|TOKEN)")
_MESSAGE: Final = re.compile(r"<Message>(.*?)</Message>", re.DOTALL)
_MAX_MESSAGE_CHARACTERS: Final = 300
_CREDENTIAL: Final = re.compile(r"(?i)((?:credential|signature|security-token)\s*[=:]\s*)[^\s,&]+")
"""This pattern finds credentials in a quoted request. Temporary ones cannot be looked up in the environment."""
_TRANSIENT_CODES: Final = frozenset(
    {"RequestTimeout", "OperationAborted", "IncompleteBody", "SlowDown", "ServiceUnavailable", "InternalError"}
)
_FULL_CODES: Final = frozenset({"QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded"})
_INSUFFICIENT_STORAGE: Final = 507
_CHECKSUM_VARIABLE: Final = "AWS_REQUEST_CHECKSUM_CALCULATION"
_TRANSIENT_STATUSES: Final = frozenset({408, 409, 429})
_HINTS: Final = {
    "InvalidAccessKeyId": "check AWS_ACCESS_KEY_ID",
    "SignatureDoesNotMatch": "check AWS_SECRET_ACCESS_KEY",
    "AuthorizationHeaderMalformed": "check AWS_REGION",
    "ExpiredToken": "renew AWS_SESSION_TOKEN",
    "RequestTimeTooSkewed": "check this machine's clock",
    "NoSuchBucket": "the bucket must exist",
    "NotImplemented": "the store must support conditional puts (If-None-Match)",
}


class _DeniedOrMissing(BackupError):
    """A read was denied, which may only mean that the object does not exist."""


class BucketStore:
    """An `ObjectStore` in a bucket. Its only state is which actions have worked, and since when each is denied."""

    def __init__(self, url: str) -> None:
        """`url` must have no credentials, since messages quote it."""
        self._url = url.rstrip("/")
        self._permitted_actions: set[str] = set()
        self._denied_since: dict[tuple[str, str], float] = {}
        options = _s3_options() if url.startswith(("s3://", "s3a://")) else {}
        try:
            self._store = obstore.store.from_url(url, retry_config=_RETRIES, **options)
        except (exceptions.BaseError, ValueError) as error:
            raise BackupError(f"cannot open {url}: {_describe(error)}") from None

    async def get(self, name: str) -> bytes:
        """S3 denies the read of a missing object unless the policy allows listing the whole bucket.

        So a denial counts as an absence only if a listing succeeds, and does not have the object.
        """
        with contextlib.suppress(_DeniedOrMissing):
            return await self._read(name, may_be_missing=True)
        if not await self._is_listed(name):
            raise MissingObject(name)
        try:
            return await self._read(name, may_be_missing=False)  # it may have been created in between
        except BackupError:
            if await self._is_listed(name):
                raise
        self._denied_since.pop(("read", name), None)
        raise MissingObject(name)

    async def _is_listed(self, name: str) -> bool:
        """The listing starts just before the name, so it takes one request, however many objects precede that."""
        directory = name.rpartition("/")[0]
        async with self._call("list", directory):
            async for (entry,) in self._store.list(directory or None, offset=name[:-1], chunk_size=1):
                if entry["path"] >= name:
                    return entry["path"] == name
        return False

    async def _read(self, name: str, *, may_be_missing: bool) -> bytes:
        async with self._call("read", name, may_be_missing=may_be_missing) as timeout:
            response = await self._store.get_async(name)
            size = response.meta["size"]
            if size > MAX_SEALED_BYTES:
                raise DamagedObject(name, "it is larger than any object")
            _extend(timeout, size)
            return bytes(await response.bytes_async())

    async def put(self, name: str, data: bytes) -> None:
        async with self._call("write", name) as timeout:
            _extend(timeout, len(data))
            await self._store.put_async(name, data, mode="create", use_multipart=False)

    async def delete(self, name: str) -> None:
        with contextlib.suppress(MissingObject):
            async with self._call("delete", name):
                await self._store.delete_async(name)

    async def names(self, directory: str) -> AsyncIterator[str]:
        pages, is_empty = None, True
        while True:
            async with self._call("list", directory):
                pages = pages or self._store.list(directory or None, chunk_size=1000)
                page = await anext(pages, None)
            if page is None:
                break
            for entry in page:
                is_empty = False
                yield entry["path"]
        if is_empty:
            await self._check_available()

    async def _check_available(self) -> None:
        """Raises StoreUnavailable unless reads work. While SeaweedFS shuts down, its lists succeed and are empty."""
        try:
            await self._read("absent", may_be_missing=True)
        except StoreUnavailable:
            raise
        except BackupError:  # it is missing, which some policies report as a denial
            pass

    @contextlib.asynccontextmanager
    async def _call(self, action: str, name: str, *, may_be_missing: bool = False) -> AsyncIterator[asyncio.Timeout]:
        """Surrounds one request with a timeout, and translates its error."""
        failure = f"cannot {action} {self._url}/{name}"
        subject = action, name if action == "read" else ""  # reads of other objects must not excuse a denied one
        try:
            async with asyncio.timeout(TIMEOUT_S * (LISTING_FACTOR if action == "list" else 1)) as timeout:
                yield timeout
        except TimeoutError:
            raise StoreUnavailable(f"{failure}: timed out") from None
        except (exceptions.AlreadyExistsError, exceptions.PreconditionError) as error:
            if action == "write":
                raise ObjectExists(name) from None
            raise StoreUnavailable(f"{failure}: {_describe(error)}") from None
        except (exceptions.BaseError, OSError, ValueError, NotImplementedError) as error:
            is_missing = isinstance(error, FileNotFoundError) and _error_code(error) != "NoSuchBucket"
            if is_missing and action in ("read", "delete"):
                raise MissingObject(name) from None
            if may_be_missing and _status(error) == 403 and _error_code(error) in ("AccessDenied", ""):
                raise _DeniedOrMissing from None
            if action == "write" and (_status(error) == _INSUFFICIENT_STORAGE or _error_code(error) in _FULL_CODES):
                raise StoreFull(f"{failure}: {_describe(error)}") from None
            kind = StoreUnavailable if _is_transient(error) or self._is_recent_denial(subject, error) else BackupError
            raise kind(f"{failure}: {_describe(error)}") from None
        self._permitted_actions.add(action)
        self._denied_since.pop(subject, None)

    def _is_recent_denial(self, subject: tuple[str, str], error: Exception) -> bool:
        """Returns whether the error is a denial, for less than DENIAL_S, of an action that has worked before.

        A missing bucket does not count: if it is created again, the writer must not continue without its objects.
        """
        is_denial = _status(error) in (401, 403) or _error_code(error) == "ExpiredToken"
        if not is_denial or subject[0] not in self._permitted_actions:
            return False
        now = time.monotonic()
        return now - self._denied_since.setdefault(subject, now) < DENIAL_S


def _check_s3_environment() -> None:
    """Raises BackupError for an invalid AWS variable.

    obstore panics at a line break in a header or at a malformed endpoint, and has a vague error for plain HTTP.
    """
    for variable in _HEADER_VARIABLES:
        if not re.fullmatch("[!-~]*", os.environ.get(variable, "")):
            raise BackupError(f"{variable} has a space, a line break or a character that is not ASCII")
    for variable in _ENDPOINT_VARIABLES:
        if (endpoint := os.environ.get(variable)) is None:
            continue
        if not _is_endpoint(endpoint):
            raise BackupError(f"{variable} must have the form https://HOST[:PORT]")
        if endpoint.startswith("http:") and not _allows_http():
            raise BackupError(f"{variable} is not encrypted: use https://, or set AWS_ALLOW_HTTP=true")


def _is_endpoint(text: str) -> bool:
    if (match := _ENDPOINT.fullmatch(text)) is None or int(match[2] or 0) > 65535:
        return False
    host = match[1]
    if host.startswith("[") or host.rstrip(".").rpartition(".")[2].isdigit():
        try:
            ipaddress.ip_address(host.strip("[]"))
        except ValueError:
            return False
    return True


def _allows_http() -> bool:
    return os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("1", "true", "on", "yes", "y")


def _s3_options() -> dict[str, Any]:
    _check_s3_environment()
    # With client options, obstore reads none of them from the environment.
    client_options: dict[str, Any] = {"timeout": _OBSTORE_TIMEOUT, "allow_http": _allows_http()}
    if path := os.environ.get("AWS_CA_BUNDLE"):
        try:
            client_options["root_certificate"] = Path(path).read_bytes()
        except OSError as error:
            raise BackupError(f"cannot read AWS_CA_BUNDLE {path}: {error.strerror}") from None
    options = {
        "client_options": client_options,
        "disable_bulk_delete": True,  # not every store has it, and its errors carry no status
    }
    if algorithm := _checksum_algorithm():
        options["checksum_algorithm"] = algorithm
    return options


def _checksum_algorithm() -> str:
    """Returns the algorithm for the checksum header of a put, or "" to send none.

    Amazon S3 requires that header in a bucket with object lock, but some other stores reject it.
    """
    calculation = os.environ.get(_CHECKSUM_VARIABLE, "").lower() or "when_supported"
    if calculation not in ("when_supported", "when_required"):
        raise BackupError(f"{_CHECKSUM_VARIABLE} must be when_supported or when_required")
    return os.environ.get("AWS_CHECKSUM_ALGORITHM") or ("sha256" if calculation == "when_supported" else "")


def _extend(timeout: asyncio.Timeout, size_bytes: int) -> None:
    timeout.reschedule(asyncio.get_running_loop().time() + TIMEOUT_S + size_bytes / MIN_BYTES_PER_S)


def _error_code(error: Exception) -> str:
    match = _ERROR_CODE.search(str(error))
    return match[1] if match else ""


def _status(error: Exception) -> int:
    """Returns the HTTP status, or 0 without a response. For a failed list, obstore has it only in the error's text."""
    match = _STATUS.search(str(error))
    return int(match[1]) if match else 0


def _is_transient(error: Exception) -> bool:
    if status := _status(error):
        return (
            (status >= 500 and status != 501) or status in _TRANSIENT_STATUSES or _error_code(error) in _TRANSIENT_CODES
        )
    return isinstance(error, exceptions.GenericError | exceptions.JoinError) and _WRONG_REGION not in str(error)


def _describe(error: Exception) -> str:
    """Returns an error as one line without credentials. Error responses quote the access key ID and session token."""
    text = str(error)
    if match := _STATUS.search(text):
        code = _error_code(error)
        summary = f"HTTP {match[1]} {code or match[2].strip()}"
        if message := _store_message(text):
            summary += f': "{message}"'
        if match[1] in ("400", "501") and "checksum" in message.lower() and _checksum_algorithm():
            return f"{summary}; if the store has no checksums, set {_CHECKSUM_VARIABLE}=when_required"
        return f"{summary}; {_HINTS[code]}" if code in _HINTS else summary
    if _WRONG_REGION in text:
        return "the bucket is in another region; check AWS_REGION"
    if _NO_CA in text:
        overrides = [f"{name}={os.environ[name]}" for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if name in os.environ]
        return (
            f"found no CA bundle in {' or '.join(overrides) or 'the system'}, and one is needed even for http://; "
            "install the package ca-certificates, or name a PEM file in SSL_CERT_FILE (for S3 also AWS_CA_BUNDLE)"
        )
    summary = text.partition("\n")[0]
    if cause := _CAUSE.search(text):
        summary += ": " + " ".join(filter(None, cause.groups()))
    return _without_credentials(summary)


def _store_message(error_text: str) -> str:
    """Returns the explanation in an error response, as one printable line."""
    if (match := _MESSAGE.search(error_text)) is None:
        return ""
    words = _without_credentials(html.unescape(match[1])).split()
    return "".join(filter(str.isprintable, " ".join(words)))[:_MAX_MESSAGE_CHARACTERS]


def _without_credentials(summary: str) -> str:
    summary = _CREDENTIAL.sub(r"\1...", summary)
    summary = re.sub(r"(?<=://)[^/\s]*@", "", summary)
    summary = re.sub(r"(://[^\s?]*)\?\S*", r"\1", summary)
    for variable, value in os.environ.items():
        if value and _SECRET_VARIABLE.fullmatch(variable):
            summary = summary.replace(value, f"${variable}")
    return summary
