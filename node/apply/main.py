"""The entry point of the apply process: opens its links and runs the event loop."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from functools import partial

from kvorum.base.runtime import malloc
from kvorum.base.runtime.collector import Collector
from kvorum.base.telemetry.log import Level, Logger
from kvorum.base.telemetry.long_steps import MIN_STEP_S, long_steps
from kvorum.node.apply.builder import ApplyComponents
from kvorum.node.apply.host.host import ProcessHost, Stopped
from kvorum.node.apply.loop import Apply
from kvorum.node.apply.mvcc.errors import corruption_cause, describe_store_error
from kvorum.node.links.frames import (
    Process,
)
from kvorum.node.links.link_zmq import BlockingReader, Links
from kvorum.node.membership import Membership
from kvorum.node.processes.child import THREAD_SWITCH_S, ChildContext
from kvorum.node.processes.start_gate import confirm_store
from kvorum.node.remote import old_peers
from kvorum.node.remote.remote_cluster import RemoteCluster


def main(child: ChildContext) -> None:
    try:
        _run(child)
    except old_peers.OldPeer as error:
        child.lifeline.report_fatal(str(error))
        raise
    except Exception as error:
        corruption = corruption_cause(error)
        if corruption is not None:
            text = corruption if child.config.join else describe_store_error(corruption)  # --join needs no remedy
            child.lifeline.report_damage(f"{child.config.db_path}: {text}", in_store=True)
        raise


def _check_peers(child: ChildContext, logger: Logger, membership: Membership) -> None:
    def fetch(urls: Sequence[str]) -> RemoteCluster | None:
        from kvorum.node.remote import remote_http  # lazy: only the first start after an old release needs it

        return remote_http.fetch_cluster(urls, child.config.peer_tls, old_peers.TIMEOUT_S, logger, Level.DEBUG)

    old_peers.check_stored_members(membership, child.member_id, child.cluster_id, fetch)


def _run(child: ChildContext) -> None:
    malloc.tune_malloc()
    sys.setswitchinterval(THREAD_SWITCH_S)
    logger = Logger.open(child.config.log)
    fronts = [Process.FRONT + i for i in range(child.config.front_workers)]
    links = Links(
        child.run_dir,
        Process.APPLY,
        [Process.RAFT, Process.WATCH, *fronts],
        child.buffers,
        zeromq_only=child.config.zeromq_only,
    )
    try:
        config = child.config
        host = ProcessHost(
            config.db_path,
            config.snap_path,
            child.lifeline,
            logger,
            partial(confirm_store, child),
            child.run_dir,
            partial(_check_peers, child, logger),
        )
        apply = Apply(ApplyComponents(child, links, logger, host))
    except Stopped:
        links.close()
        return
    collector = Collector()
    long_steps.log_to(logger, "apply")
    child.lifeline.report_ready()
    apply.start()
    reader = BlockingReader(links, child.lifeline)
    while (arrivals := reader.wait(apply.poll_timeout_s())) is not None:
        started = time.monotonic()
        apply.run_once(arrivals)
        now = time.monotonic()
        if now - started > MIN_STEP_S:
            long_steps.record(now - started)
        collector.tick(now)
    links.close()
    apply.close()
