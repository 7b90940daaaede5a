"""The parts of a call and of its route that admission needs, so that it depends on no protocol's implementation."""

from collections.abc import Hashable
from typing import ClassVar, Protocol

from kvorum.base.wire.admission.accounts import Account


class AdmittedRoute(Protocol):
    """See `Route` for the fields."""

    is_stream: ClassVar[bool]
    rpc: str
    is_endless: bool
    is_sheddable: bool
    keeps_session: bool
    may_release: bool


class MessageBuffer(Protocol):
    """The received parts of a stream's messages."""

    @property
    def held_bytes(self) -> int: ...

    @property
    def plain_bytes(self) -> int: ...

    def feed(self, data: memoryview, /) -> None: ...

    def feed_request(self, data: memoryview, /) -> None: ...


class BufferingCall(Hashable, Protocol):
    """A unary or streaming call whose input may arrive in parts."""

    is_unary: ClassVar[bool]
    id: int
    remote_closed: bool
    account: Account

    @property
    def route(self) -> AdmittedRoute: ...

    @property
    def reader(self) -> MessageBuffer | None: ...

    def fail_input(self, code: int, text: str, /) -> None:
        """Ends the call, because its input cannot be buffered."""


class BufferingRequest(BufferingCall, Protocol):
    """A call that `is_unary`."""

    def wait_for_memory_grant(self) -> None: ...
