"""The backup against a real S3 server."""

import asyncio

import pytest

from kvorum.backup.interfaces import BackupError, StoreUnavailable
from kvorum.backup.stores.objects import Objects
from kvorum.backup.stores.urls import open_store
from tests.kvorum.backup.seaweed import needs_seaweed, running_seaweed, use_endpoint
from tests.kvorum.backup.stores.contract import check_contract, names

pytestmark = [needs_seaweed, pytest.mark.full]


@pytest.fixture(scope="module")
def seaweed():
    with running_seaweed() as server:
        server.create_bucket("plain")
        server.create_bucket("locked", locked=True)
        yield server


@pytest.fixture(autouse=True)
def endpoint(seaweed, monkeypatch):
    use_endpoint(monkeypatch, seaweed.address)


@pytest.mark.parametrize("url", ["s3://plain/contract/a prefix/", "s3://locked/contract"])
def test_bucket_keeps_the_contract(url):
    asyncio.run(check_contract(open_store(url, create=True)))


def test_list_has_all_pages():
    store = open_store("s3://plain/pages", create=True)
    expected = [f"a/{number:04}" for number in range(1010)]

    async def fill():
        for start in range(0, len(expected), 10):
            await asyncio.gather(*(store.put(name, b"") for name in expected[start : start + 10]))

    asyncio.run(fill())
    assert asyncio.run(names(store, "a")) == expected


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("AWS_ACCESS_KEY_ID", "READERKEY", "cannot write s3://plain/denied/probes/.*403 AccessDenied"),
        ("AWS_ACCESS_KEY_ID", "UNKNOWNKEY", "check AWS_ACCESS_KEY_ID"),
        ("AWS_SECRET_ACCESS_KEY", "mistyped", "check AWS_SECRET_ACCESS_KEY"),
    ],
)
def test_probe_names_wrong_credentials(variable, value, message, monkeypatch):
    monkeypatch.setenv(variable, value)
    with pytest.raises(BackupError, match=message) as raised:
        asyncio.run(Objects(open_store("s3://plain/denied", create=True), None).probe())
    assert not isinstance(raised.value, StoreUnavailable)
    assert value not in str(raised.value)


def test_missing_bucket_is_not_an_empty_backup():
    store = open_store("s3://missing/prefix", create=False)
    for call in (store.get("a/1"), names(store, "a")):
        with pytest.raises(BackupError, match="NoSuchBucket"):
            asyncio.run(call)
