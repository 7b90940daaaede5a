"""The initial corruption check: compares hashes with peers before serving (gate InitialCorruptCheck, MA34).

It runs in a separate process before any other opens the database. Only a hash mismatch prevents startup; peers that are
unreachable, behind or ahead do not.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvorum.durations import format_duration
from kvorum.node import snapshot_files as places
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.hashing import HashRun
from kvorum.node.corruption import Finding, PeerHash, StoreHash, as_fields, compare
from kvorum.node.membership import TABLE, Membership
from kvorum.node.processes.child import ChildContext
from kvorum.node.start import remote_http
from kvorum.node.start.peer_hashes import Ask, OtherMember, ask_peer
from kvorum.telemetry.log import Logger

SLICE_ROWS: Final = 10_000


def read(path: str) -> tuple[StoreHash, list[OtherMember]]:
    """Reads a database's hash and member list."""
    database = Database(path, read_only=True)
    revision = database.position.revision
    run = HashRun(database, revision, Compaction(database).compacted_revision)
    while not run.step(SLICE_ROWS):
        pass
    members = Membership(database.scan(TABLE, bytes((TABLE[0] + 1,)))).members()
    found = StoreHash(*run.result)
    del run  # its iterators hold the database
    database.close()
    return found, [OtherMember(member.ID, tuple(member.peerURLs)) for member in members]


def differing(member_id: int, own: StoreHash, peers: Sequence[OtherMember], ask: Ask, log: Logger) -> int:
    """Queries all peers concurrently and counts those with a different hash."""
    others = [peer for peer in peers if peer.id != member_id and peer.urls]
    if not others:
        return 0
    with ThreadPoolExecutor(len(others)) as threads:
        answers = list(threads.map(lambda peer: ask_peer(member_id, peer, own.revision, ask, log), others))
    findings: list[Finding] = []
    for peer, told in zip(others, answers, strict=True):
        finding = compare(own, told)
        findings.append(finding)
        if finding not in (Finding.SAME, Finding.UNKNOWN):
            log.warn(finding, **as_fields(member_id, own, peer.id, peer.urls, told))
    return findings.count(Finding.DIFFERENT)


def main(child: ChildContext) -> None:
    """Runs the check and reports completion to the supervisor, with an error if the member must not start."""
    log = Logger.open(child.config.log)
    member = f"{child.member_id:x}"
    timeout_s = child.config.request_timeout_s
    log.info(
        "starting initial corruption check", local_member_id=member, timeout=format_duration(round(timeout_s * 1e9))
    )
    if places.decided(child.config.snap_path, places.Files()) is not None:
        log.info("skipped initial corruption check; a snapshot from the leader replaces the data")
        child.lifeline.finished("")
        return
    with child.lifeline.long_operation("comparing hashes with peers"):
        own, peers = read(child.config.db_path)

        def ask(url: str, revision: int) -> PeerHash | str:
            return remote_http.ask_hash(url, child.cluster_id, revision, child.config.peer_tls, timeout_s)

        if differing(child.member_id, own, peers, ask, log):
            child.lifeline.finished(f"{member} found data inconsistency with peers")
            return
    log.info("initial corruption checking passed; no corruption", local_member_id=member)
    child.lifeline.finished("")
