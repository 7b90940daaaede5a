"""The initial corruption check: compares hashes with peers before serving (gate InitialCorruptCheck, MA34).

It runs in a separate process before any other opens the database. Only a hash mismatch prevents startup; peers that are
unreachable, behind or ahead do not.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvorum.base.durations import format_duration
from kvorum.base.telemetry.log import Logger
from kvorum.node import snapshot_files as snapshot_files
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.errors import corruption_cause
from kvorum.node.apply.mvcc.hashing import HashRun
from kvorum.node.corruption import Finding, PeerHash, StoreHash, compare_hashes, comparison_log_fields
from kvorum.node.membership import TABLE, Membership
from kvorum.node.processes.child import ChildContext
from kvorum.node.remote import remote_http
from kvorum.node.start.peer_hashes import FetchHash, PeerMember, fetch_peer_hash

SLICE_ROWS: Final = 10_000


def read_hash_and_members(path: str) -> tuple[StoreHash, list[PeerMember]]:
    database = Database(path, read_only=True)
    revision = database.position.revision
    run = HashRun(database, revision, Compaction(database).compacted_revision)
    while not run.step(SLICE_ROWS):
        pass
    members = Membership(database.scan(TABLE, bytes((TABLE[0] + 1,)))).members()
    store_hash = StoreHash(*run.result)
    del run  # its iterators hold the database
    database.close()
    return store_hash, [PeerMember(member.ID, tuple(member.peerURLs)) for member in members]


def count_hash_mismatches(
    member_id: int, local_hash: StoreHash, peers: Sequence[PeerMember], fetch_hash: FetchHash, log: Logger
) -> int:
    """Queries all peers concurrently and counts those with a different hash."""
    others = [peer for peer in peers if peer.id != member_id and peer.urls]
    if not others:
        return 0
    with ThreadPoolExecutor(len(others)) as threads:
        results = list(
            threads.map(lambda peer: fetch_peer_hash(member_id, peer, local_hash.revision, fetch_hash, log), others)
        )
    findings: list[Finding] = []
    for peer, peer_hash in zip(others, results, strict=True):
        finding = compare_hashes(local_hash, peer_hash)
        findings.append(finding)
        if finding not in (Finding.SAME, Finding.UNKNOWN):
            log.warn(finding, **comparison_log_fields(member_id, local_hash, peer.id, peer.urls, peer_hash))
    return findings.count(Finding.DIFFERENT)


def main(child: ChildContext) -> None:
    """Runs the check and reports completion to the supervisor, with an error if the member must not start."""
    log = Logger.open(child.config.log)
    member = f"{child.member_id:x}"
    timeout_s = child.config.request_timeout_s
    log.info(
        "starting initial corruption check", local_member_id=member, timeout=format_duration(round(timeout_s * 1e9))
    )
    if snapshot_files.pending_snapshot_index(child.config.snap_path, snapshot_files.Files()) is not None:
        log.info("skipped initial corruption check; a snapshot from the leader replaces the data")
        child.lifeline.report_finished("")
        return
    with child.lifeline.long_operation("comparing hashes with peers"):
        try:
            local_hash, peers = read_hash_and_members(child.config.db_path)
        except Exception as error:
            if child.config.join is None or corruption_cause(error) is None:
                raise
            child.lifeline.report_damage(f"{child.config.db_path}: {error}", in_store=True)
            return

        def fetch_hash(url: str, revision: int) -> PeerHash | str:
            return remote_http.fetch_hash(url, child.cluster_id, revision, child.config.peer_tls, timeout_s)

        if count_hash_mismatches(child.member_id, local_hash, peers, fetch_hash, log):
            child.lifeline.report_finished(f"{member} found data inconsistency with peers")
            return
    log.info("initial corruption checking passed; no corruption", local_member_id=member)
    child.lifeline.report_finished("")
