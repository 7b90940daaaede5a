"""The table of errors, whose texts clients match on."""

from kvorum import errors
from kvorum.errors import ApiError, Code, Status

TABLE = {name: value for name, value in vars(errors).items() if isinstance(value, Status)}


def test_error_messages_are_unique_and_prefixed_with_etcdserver_or_kvorum() -> None:
    messages = [status.message for status in TABLE.values()]
    assert all(message.startswith(("etcdserver: ", "kvorum: ")) for message in messages)
    assert sum(message.startswith("etcdserver: ") for message in messages) == 64
    assert len(set(messages)) == len(messages)


def test_api_error_carries_its_status_and_message() -> None:
    error = ApiError(errors.EMPTY_KEY)
    assert error.status == (Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
    assert str(error) == "etcdserver: key is not provided"
