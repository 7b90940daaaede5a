"""How obstore's errors are classified and worded, against a server on loopback with one canned response."""

import asyncio
import datetime
import socket
import ssl
from types import SimpleNamespace

import pytest

from kvorum.tools.backup.interfaces import BackupError, MissingObject, ObjectExists, StoreFull, StoreUnavailable
from kvorum.tools.backup.stores import bucket
from kvorum.tools.backup.stores.urls import open_store
from loadtest.harness.launcher import Port
from ops.certificates import CA_NAME, CertificateSpec, Validity, ensure_certificates
from tests.kvorum.tools.backup.seaweed import SECRET, use_endpoint
from tests.kvorum.tools.backup.stores.canned_s3 import serving
from tests.kvorum.tools.backup.stores.contract import names

CALLS = {
    "get": lambda store: store.get("a/1"),
    "put": lambda store: store.put("a/1", b"1"),
    "delete": lambda store: store.delete("a/1"),
    "names": lambda store: names(store, "a"),
}


@pytest.fixture(scope="module")
def server():
    with serving() as server:
        yield server


@pytest.fixture(autouse=True)
def endpoint(server, monkeypatch):
    use_endpoint(monkeypatch, f"127.0.0.1:{server.server_port}")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token-of-the-tests")
    monkeypatch.setitem(bucket._RETRIES, "max_retries", 0)


def error_of(call):
    with pytest.raises(BackupError) as raised:
        asyncio.run(CALLS[call](open_store("s3://bucket/prefix", create=True)))
    assert not [text for text in (SECRET, "ADMINKEY", "token-of", "\n") if text in str(raised.value)]
    return raised.value


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (403, "SignatureDoesNotMatch", BackupError),
        (400, "ExpiredToken", BackupError),
        (404, "NoSuchBucket", BackupError),
        (501, "NotImplemented", BackupError),
        (400, "RequestTimeout", StoreUnavailable),
        (429, "SlowDown", StoreUnavailable),
        (503, "SlowDown", StoreUnavailable),
    ],
)
def test_error_response_is_classified_and_quotes_no_credentials(server, call, status, code, kind):
    server.response = (status, code)
    error = error_of(call)
    assert type(error) is kind
    assert f"HTTP {status} {code}" in str(error)
    assert "s3://bucket/prefix/a" in str(error)


@pytest.mark.parametrize(
    ("call", "status", "code", "kind"),
    [
        ("get", 404, "NoSuchKey", MissingObject),
        ("put", 412, "PreconditionFailed", ObjectExists),
        ("put", 409, "ConditionalRequestConflict", ObjectExists),
        ("put", 507, "XMinioStorageFull", StoreFull),
        ("put", 403, "QuotaExceeded", StoreFull),
        ("delete", 409, "OperationAborted", StoreUnavailable),
    ],
)
def test_missing_and_existing_objects_have_errors_of_their_own(server, call, status, code, kind):
    server.response = (status, code)
    assert type(error_of(call)) is kind


@pytest.mark.parametrize("denial", [(403, "AccessDenied"), (400, "ExpiredToken")])
def test_denial_of_a_call_that_has_worked_is_temporary_for_a_minute(server, denial, monkeypatch):
    store, clock = open_store("s3://bucket/prefix", create=True), SimpleNamespace()
    monkeypatch.setattr(bucket, "time", clock)

    def outcome(now, response, call="put"):
        server.response, clock.monotonic = response, lambda: now
        try:
            return asyncio.run(CALLS[call](store))
        except BackupError as error:
            return type(error)

    assert outcome(0, (200, "")) is None
    assert outcome(100, denial, "get") is BackupError
    assert outcome(100, (404, "NoSuchBucket")) is BackupError
    assert [outcome(now, denial) for now in (100, 159)] == [StoreUnavailable] * 2
    assert outcome(160, (200, "")) is None
    assert [outcome(now, denial) for now in (200, 259, 260)] == [StoreUnavailable, StoreUnavailable, BackupError]


def test_empty_list_counts_only_while_the_server_serves_reads(server, monkeypatch):
    monkeypatch.setattr(server, "has_empty_lists", True)
    server.response = (500, "InternalError")
    assert type(error_of("names")) is StoreUnavailable
    server.response = (404, "NoSuchKey")
    assert not asyncio.run(CALLS["names"](open_store("s3://bucket/prefix", create=True)))


@pytest.mark.parametrize("call", CALLS)
def test_wrong_region_is_a_permanent_error(server, call):
    server.response = (301, "PermanentRedirect")
    error = error_of(call)
    assert (type(error), "check AWS_REGION" in str(error)) == (BackupError, True)


def test_put_is_conditional_and_has_the_checksum_that_object_lock_requires(server):
    server.response = (503, "SlowDown")
    error_of("put")
    assert server.headers["if-none-match"] == "*"
    assert server.headers["x-amz-checksum-sha256"]


@pytest.mark.parametrize("value", ["when_required", "WHEN_REQUIRED"])
def test_rejected_checksum_is_quoted_and_amazons_variables_turn_it_off(server, monkeypatch, value):
    server.response = (400, "InvalidArgument")
    monkeypatch.setattr(server, "message", "Unsupported header &apos;x-amz-checksum-sha256&apos;")
    text = str(error_of("put"))
    assert "Unsupported header 'x-amz-checksum-sha256'" in text and "AWS_REQUEST_CHECKSUM_CALCULATION=" in text
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", value)
    monkeypatch.setenv("AWS_RESPONSE_CHECKSUM_VALIDATION", value)
    error_of("put")
    assert not [name for name in server.headers if "checksum" in name.lower()]


@pytest.mark.parametrize("call", CALLS)
def test_stopped_server_is_unavailable(call, monkeypatch):
    with Port() as port:
        use_endpoint(monkeypatch, f"127.0.0.1:{port.number}")
        error = error_of(call)
    assert type(error) is StoreUnavailable
    assert "Connection refused" in str(error)


@pytest.mark.parametrize("call", CALLS)
def test_unresponsive_server_times_out(call, monkeypatch):
    monkeypatch.setattr(bucket, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        use_endpoint(monkeypatch, f"127.0.0.1:{listener.getsockname()[1]}")
        error = error_of(call)
    assert type(error) is StoreUnavailable
    assert "timed out" in str(error)


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("AWS_ALLOW_HTTP", "false", "set AWS_ALLOW_HTTP=true"),
        ("AWS_ENDPOINT_URL", "127.0.0.1:{port}", "AWS_ENDPOINT_URL must"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:{port} ", "AWS_ENDPOINT_URL must"),
        ("AWS_ENDPOINT_URL", f"http://user:{SECRET}@127.0.0.1:{{port}}", "AWS_ENDPOINT_URL must"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:83330", "AWS_ENDPOINT_URL must"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.256:{port}", "AWS_ENDPOINT_URL must"),
        ("AWS_ENDPOINT_URL", "http://[:::1]:{port}", "AWS_ENDPOINT_URL must"),
        ("AWS_ACCESS_KEY_ID", "ADMINKEY\n", "AWS_ACCESS_KEY_ID has"),
        ("AWS_SECRET_ACCESS_KEY", f"{SECRET}\r", "AWS_SECRET_ACCESS_KEY has"),
        ("AWS_CA_BUNDLE", "missing.pem", "cannot read AWS_CA_BUNDLE"),
        ("SSL_CERT_FILE", "/dev/null", "found no CA bundle in SSL_CERT_FILE=/dev/null"),
        ("SSL_CERT_FILE", "missing.pem", "found no CA bundle in SSL_CERT_FILE=missing.pem"),
        ("AWS_CONDITIONAL_PUT", "disabled", "conditional put"),
        ("AWS_REQUEST_CHECKSUM_CALCULATION", "never", "must be when_supported or when_required"),
        ("AWS_CHECKSUM_ALGORITHM", "none", "none"),
    ],
)
def test_invalid_setting_is_a_permanent_error(server, variable, value, message, monkeypatch):
    server.response = (503, "SlowDown")
    monkeypatch.setenv(variable, value.format(port=server.server_port))
    error = error_of("put")
    assert type(error) is BackupError
    assert message in str(error)


@pytest.mark.slow
def test_private_ca_is_trusted_only_through_the_ca_bundle(tmp_path, monkeypatch):
    validity = Validity(datetime.datetime.now(datetime.UTC), 2, 1)
    ensure_certificates(tmp_path, [CertificateSpec("server", ("127.0.0.1",))], validity)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    with serving(context) as server:
        server.response = (404, "NoSuchKey")
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
        assert "InvalidCertificate UnknownIssuer" in str(error_of("get"))
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / f"{CA_NAME}.pem"))
        assert type(error_of("get")) is MissingObject
