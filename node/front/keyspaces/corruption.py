"""The leader's corruption checks of named keyspaces. A mismatch raises CORRUPT for the whole cluster.

Keyspaces are checked one at a time. A pass stops after `MAX_PASS_S`, and the next one resumes there.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Final

import orjson

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.telemetry.log import Level, Logger
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import ApiError
from kvorum.node.corruption import (
    CheckResult,
    PeerHash,
    PeerResponses,
    StoreHash,
    compare_compaction,
    compare_current_hashes,
)
from kvorum.node.front.corruption_checks import CheckDriver, FindOutvoted, Steps
from kvorum.node.front.member import Member
from kvorum.node.links.hashes import decode_hash_reply
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER, LINEARIZABLE, Op
from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, ListRequest

MAX_PASS_S: Final = 10.0

Read = Callable[[CallbackCall, int, bytes, int, bytes, bytes], None]
"""`Reads.read`."""

PeerHashes = Callable[[int, Callable[[PeerResponses], None], int], None]
"""`MemberHashes.peer_hashes`."""


@dataclass(eq=False)
class KeyspaceChecker:
    """Compares current hashes (MA35) or, with `compactions`, those of the latest compactions (MA36)."""

    member: Member
    read: Read
    peer_hashes: PeerHashes
    raise_corrupt: Callable[[int], None]
    logger: Logger
    _: KW_ONLY
    compactions: bool
    find_outvoted: FindOutvoted = lambda _local, _responses: None

    def __post_init__(self) -> None:
        self.check = CheckDriver(self._run_pass, self.logger).start
        self._after_id = 0
        self._verified: dict[int, int] = {}  # by keyspace ID: the newest compaction on which all members agree
        self._listed: set[int] = set()
        self._compared = self._incomplete = 0

    def _run_pass(self) -> Steps[None]:
        self._compared = self._incomplete = 0
        yield from self._check_catalog()
        if self._compared:
            self.logger.log(
                Level.WARN if self._incomplete else Level.INFO,
                "finished keyspace corruption check",
                check="compaction" if self.compactions else "periodic",
                keyspaces=self._compared,
                keyspaces_with_skipped_peers=self._incomplete,
            )

    def _check_catalog(self) -> Steps[None]:
        member = self.member
        deadline = member.calls.now() + MAX_PASS_S
        page = Catalog(more=True)
        while page.more:
            request = ListRequest(after_id=self._after_id).SerializeToString()
            page = Catalog.FromString((yield from self._query(0, Op.KEYSPACE_LIST, request)))
            for entry in (keyspace.entry for keyspace in page.keyspaces):
                if member.calls.now() >= deadline or member.leader != member.member_id:
                    return
                self._after_id = entry.id
                self._listed.add(entry.id)
                if entry.state == CatalogEntry.IMPORTING:
                    continue
                try:
                    yield from self._check_compaction(entry) if self.compactions else self._check_current(entry)
                except ApiError as error:
                    if error.status != errors.NO_KEYSPACE:  # deleted since it was listed
                        raise
        self._verified = {key: revision for key, revision in self._verified.items() if key in self._listed}
        self._listed.clear()
        self._after_id = 0

    def _check_current(self, entry: CatalogEntry) -> Steps[None]:
        before = decode_hash_reply((yield from self._query(entry.id, Op.HASH_KV)))
        revision = before.store_hash.revision
        # At the compact revision, peers would return the hash from before that compaction (H8): get the current one.
        peers = yield partial(
            self._query_peers, entry.id, 0 if revision == before.store_hash.compact_revision else revision
        )
        peers = {
            member_id: "at another revision"
            if isinstance(response, PeerHash) and response.store_hash.revision != revision
            else response
            for member_id, response in peers.items()
        }
        after = decode_hash_reply((yield from self._query(entry.id, Op.HASH_KV, flags=LINEARIZABLE)))
        self._report(
            entry, before.store_hash, peers, compare_current_hashes(self.member.member_id, before, peers, after)
        )

    def _check_compaction(self, entry: CatalogEntry) -> Steps[None]:
        hashes = orjson.loads((yield from self._query(entry.id, Op.COMPACTION_HASHES)))
        if hashes and (local := StoreHash(*hashes[-1])).revision > self._verified.get(entry.id, 0):
            peers = yield partial(self._query_peers, entry.id, local.revision)
            result = compare_compaction(self.member.member_id, local, peers)
            if result.all_equal:
                self._verified[entry.id] = local.revision
            self._report(entry, local, peers, result)

    def _query(self, keyspace_id: int, op: Op, body: bytes = b"", flags: int = 0) -> Steps[bytes]:
        """Reads from this member. Raises ApiError."""
        address = ADDRESS.pack(keyspace_id, ANY_EPOCH) if keyspace_id else b""
        reply: bytes = yield lambda on_done: self.read(CallbackCall(on_done), op, body, flags, INTERNAL_USER, address)
        return reply

    def _query_peers(self, keyspace_id: int, revision: int, on_done: Callable[[PeerResponses], None]) -> None:
        self.peer_hashes(revision, on_done, keyspace_id)

    def _report(self, entry: CatalogEntry, local: StoreHash, peers: PeerResponses, result: CheckResult) -> None:
        """Logs details only for a mismatch, because there may be thousands of keyspaces."""
        result = self.find_outvoted(local, peers) or result
        self._compared += 1
        self._incomplete += not all(
            isinstance(response, PeerHash) and response.store_hash.compact_revision == local.compact_revision
            for response in peers.values()
        )
        if result.corrupt_members:
            for level, msg, fields in result.log_records:
                self.logger.log(level, msg, keyspace=entry.name, **fields)
        for member_id in result.corrupt_members:
            self.raise_corrupt(member_id)
