"""Exceptions of the Raft core."""


class ProposalDropped(Exception):
    """The proposal is not in the log: no leader, leadership is being transferred, or too much is uncommitted."""

    def __init__(self) -> None:
        super().__init__("raft proposal dropped")


class PeerNotFound(Exception):
    """A response from a non-member was ignored."""

    def __init__(self) -> None:
        super().__init__("raft: cannot step as peer not found")


class NotFromStorage(Exception):
    """A local storage message came from another sender and was ignored."""

    def __init__(self) -> None:
        super().__init__("raft: cannot step raft local message")
